"""The real client library, whose commands the ledger knows, and a program that checks its results."""

from __future__ import annotations

import math
import sys
from contextlib import suppress
from itertools import count
from random import Random

from twisted.internet.task import deferLater

from tests.kits.simulated_nodes.client_links import Link, Sites
from zlayer_consensus.contrib.kv import TYPES, Command, Grant, KeepAlive, KeyValueClient, LeaseResult, Result, encode
from zlayer_consensus.errors import ConsensusError, DomainError
from zlayer_consensus.testing.simulation._base._context import Context
from zlayer_consensus.testing.simulation._base._time import ProcessClock
from zlayer_consensus.testing.simulation._checks._checker import Checker

from ._gateway import Gateway
from ._reference import Reference


class SimulatedClient(KeyValueClient):
    """A client in a process of its own. It is killed, and never closed."""

    def __init__(
        self, gateway: Gateway, sites: Sites, reference: Reference, clock: ProcessClock, random: Random
    ) -> None:
        addresses = sites.addresses()
        random.shuffle(addresses)
        timeout = gateway.context.config.election_timeout_min * random.choice((4.5, 12.0))
        super().__init__(clock, addresses, timeout=timeout, agent=Link(gateway.context, sites, clock, random).agent())
        self._gateway = gateway
        self._reference = reference
        gateway.working.registrations = sys.maxsize  # the client does not tell

    async def _execute(self, command: Command, timeout: float, silence: float | None) -> Result:
        """Tell the ledger how often the command may be applied: once, however often the client sends it."""
        context, ledger, raw = self._gateway.context, self._gateway.ledger, TYPES.encode_request(encode(command))
        sent = self._gateway.real_time.seconds()
        ledger.proposed(raw, math.inf if isinstance(command, KeepAlive) else 1)
        context.trace("client library", "asks", command)
        try:
            result = await super()._execute(command, timeout, silence)
        except ConsensusError as error:
            context.count(f"client library: {error.code}")
            context.trace("client library", "failed", command, error.code)
            if not error.may_have_happened and not isinstance(error, DomainError):
                ledger.refused(raw)
            raise
        context.count("client library: command")
        context.trace("client library", "ok", command, result)
        if isinstance(command, Grant | KeepAlive) and isinstance(result, LeaseResult) and result.ttl > 0:
            self._reference.renewed(result.lease, result.ttl, sent)
        return result


async def write_and_read(
    context: Context, reference: Reference, checker: Checker, client: KeyValueClient, key: bytes, random: Random
) -> None:
    """Give a key new values, and check that each call gets its own result. Several of these share batches."""
    unit = context.config.election_timeout_min
    for number in count():
        await deferLater(client.clock, unit * (1 - client.clock.seconds() / unit % 1) + unit * random.choice((0.01, 1)))
        with suppress(ConsensusError):
            value = b"%d" % number
            revision = (await client.put(key, value)).revision
            if [(each.kv.key, each.kv.value) for each in reference.events.get(revision, ())] != [(key, value)]:
                raise checker.violated("responses", f"a client was told that it had set {key!r} at revision {revision}")
            found = await client.get(key)
            if found is None or found.key != key or found.mod_revision < revision:
                raise checker.violated("responses", f"a client has set {key!r} at {revision}, and then read {found}")
