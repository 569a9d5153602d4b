"""A client of a class is passed to another process, as ``multiprocessing`` does unless it forks."""

from __future__ import annotations

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import Ledger
from tests.kits.cases.pickling import assert_copy_has_a_session_of_its_own


def test_copy_of_an_application_client_has_a_session_of_its_own() -> None:
    application = zc.Application(Ledger, check_client=lambda _client, _command: None)
    assert_copy_has_a_session_of_its_own(application, Ledger.add(1))
