"""What cannot be changed in the store's ``Application``."""

from __future__ import annotations

from functools import partial

import zlayer_consensus as zc
from tests.kits.web.access import HostTestCase
from zlayer_consensus.contrib import kv


class UnusedArgumentTests(HostTestCase):
    def test_check_of_clients_is_refused_for_the_store_which_would_never_call_it(self) -> None:
        def deny(client: str, command: object) -> None:
            raise zc.DomainError("denied", "no")

        for make in (partial(zc.Application, kv.KeyValueMachine, types=kv.TYPES), kv.APPLICATION.replace):
            self.assertIn("would never be called", str(self.assertRaises(TypeError, make, check_client=deny)))
            self.assertIn("would never be called", str(self.assertRaises(TypeError, make, frees_space=bool)))

    def test_own_handler_of_calls_is_refused_if_it_would_bypass_the_declared_ones(self) -> None:
        application = kv.APPLICATION.replace(types=zc.declare_raft_types(bytes, client_commands=bytes))
        self.assertIn("served already", str(self.assertRaises(ValueError, self.start, application)))
