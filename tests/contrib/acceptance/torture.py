"""
The faults of ``tests.acceptance.torture``, for the store with its ``KeyValueClient``, or for a class.

``python -m tests.contrib.acceptance.torture --seconds 120 --seed 1``

With ``--timers objects`` or ``--timers sqlite``, the nodes run a class instead of the store. Its clients set, replace
and cancel timers, and check that none is lost, runs twice or runs early. Others draw random tokens, and check that
each command takes effect once, or after an exception not at all, and that every member has the leader's token.
"""

from __future__ import annotations

import sys
import time
from itertools import count
from typing import Any

from tests.acceptance._drivers import WithDeferreds
from tests.acceptance._harness import WAIT_TIMEOUT, run_concurrently
from tests.acceptance._monitor import Violation
from tests.acceptance.torture import Torture, make_parser, run_with_options
from tests.kits.applications.keys import Entry, Put
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import aio, blocking
from zlayer_consensus.errors import CallFailed, DomainError

from ._store import Store
from ._timers import APPLICATIONS, InObjects, Timed

__all__ = ["StoreTorture", "TimerTorture", "main"]

_DELAYS = (0, 0.05, 0.3, 1, 3)
"""The seconds after which timers are due."""
_TIMER_CLIENTS, _TOKEN_CLIENTS = 30, 6


class StoreTorture(Torture):
    """The shared client is that of the store, and writes pairs in transactions."""

    def _make_client(self, addresses: list[str]) -> Any:
        reactor = self._harness.reactor
        if self._driver == "twisted":
            return kv.KeyValueClient(reactor, addresses)
        module = aio if self._driver == "asyncio" else blocking
        return WithDeferreds(reactor, self._driver, module.KeyValueClient(addresses))

    async def _put(self, client: Any, put: Put) -> int:
        result = await client.execute(kv.Put(put.key, put.value), timeout=WAIT_TIMEOUT)
        return int(result.version)

    async def _put_all(self, client: Any, puts: list[Put]) -> list[int]:
        result = await client.txn(success=[kv.Put(each.key, each.value) for each in puts], timeout=WAIT_TIMEOUT)
        return [each.version for each in result.results]

    async def _get(self, client: Any, key: str) -> Entry | None:
        found = await client.get(key, timeout=WAIT_TIMEOUT)
        return Entry(found.key, found.value, found.version) if found else None


class TimerTorture(Torture):
    """Injects the same faults into nodes of a :class:`Timed`, while clients set timers and wait for them."""

    intended_bug = "a call of draw has failed with RecursionError"

    async def _run_clients(self) -> str:
        harness, numbers = self._harness, count(1)
        addresses = [node.client_address for node in harness.cluster.nodes.values()]
        # Both kinds of state have this name and these methods.
        client = ApplicationClient(harness.reactor, InObjects, addresses, timeout=WAIT_TIMEOUT)

        async def use_timers() -> None:
            while not harness.finished:
                await self._use_timer(client, next(numbers))

        try:
            clients = [use_timers() for _ in range(_TIMER_CLIENTS)]
            clients += [self._draw_tokens(client, number) for number in range(_TOKEN_CLIENTS)]
            await run_concurrently([self._inject_faults(), self._poll_statuses(), *clients])
            await harness.cluster.wait_ready(self._members.ids, timeout=WAIT_TIMEOUT)
            # Timers run in order. After this one, every timer that is left by mistake has run.
            await client.propose(Timed.start(0, max(_DELAYS)))
            await self._wait_for_run(client, 0, max(_DELAYS))
            await client.propose(Timed.collect(0))
            for node_id in harness.running:
                if runs := await client.at(harness.cluster.nodes[node_id].client_address).query(Timed.runs()):
                    raise Violation(f"node {node_id}: timers have run again, or although they were cancelled: {runs}")
        finally:
            await client.close()
        return "no timer is left"

    async def _draw_tokens(self, client: ApplicationClient[Any, Any], number: int) -> None:
        """Each command returns the token before its own, so one that is lost or doubled breaks the chain."""
        harness, token = self._harness, ""
        while not harness.finished:
            ending = harness.random.choice(["", "", "refusal", "bug"])
            try:
                old, new = await client.propose(Timed.draw(number, ending))
            except (CallFailed, DomainError) as error:
                if ending != ("bug" if isinstance(error, CallFailed) else "refusal"):
                    raise
                old = new = token
            self._counts[f"token {ending}".strip()] += 1
            found = await client.query(Timed.token_of(number))
            if (old, found) != (token, new):
                raise Violation(f"client {number} had {token!r} and got {new!r}, but has seen {old!r} and {found!r}")
            token = new
            await harness.sleep(0.02)

    async def _use_timer(self, client: ApplicationClient[Any, Any], number: int) -> None:
        """Set a timer, perhaps replace or cancel it, and check its runs."""
        random = self._harness.random
        due_ms, earliest, seconds = 0, 0.0, 0.0  # the first start sets them, since nothing has run yet
        for _ in range(random.choice([1, 1, 1, 2])):
            asked, wanted = time.monotonic(), random.choice(_DELAYS)
            deadline_ms = await client.propose(Timed.start(number, wanted))
            self._count_write()
            if deadline_ms is not None:
                due_ms, earliest, seconds = deadline_ms, asked + wanted, wanted
        if random.random() < 0.2 and await client.propose(Timed.cancel(number)):
            self._counts["timer cancelled"] += 1
            return
        await self._wait_for_run(client, number, seconds)
        # Cluster time is rounded to milliseconds.
        if (early := earliest - time.monotonic()) > 0.001:
            raise Violation(f"timer {number} has run at least {early:.3f} s early")
        times = await client.propose(Timed.collect(number))
        if len(times) != 1 or times[0] < due_ms:
            raise Violation(f"timer {number} was due at {due_ms} ms of cluster time, and has run at {times}")
        self._counts["timer run"] += 1

    async def _wait_for_run(self, client: ApplicationClient[Any, Any], number: int, seconds: float) -> None:
        end = time.monotonic() + seconds + WAIT_TIMEOUT
        while not await client.query(Timed.runs_of(number)):
            if time.monotonic() > end:
                raise Violation(f"timer {number} is lost: it has not run within {WAIT_TIMEOUT:g} s of its deadline")
            await self._harness.sleep(max(0.02, seconds / 10))


def main() -> int:
    """Run the scenario at full length."""
    parser = make_parser(__doc__)
    parser.add_argument("--timers", choices=APPLICATIONS, help="run a class with timers on this kind of state")
    options = parser.parse_args()
    if options.timers:
        return run_with_options(options, TimerTorture, Store(), APPLICATIONS[options.timers])
    return run_with_options(options, StoreTorture, Store())


if __name__ == "__main__":
    sys.exit(main())
