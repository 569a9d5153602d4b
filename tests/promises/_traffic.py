"""What callers do in every workload. Each kind of traffic draws its sizes over several powers of ten."""

from __future__ import annotations

from collections.abc import Callable
from math import exp, log
from random import Random
from typing import Any, Final, NamedTuple, Self

from twisted.internet.defer import CancelledError, Deferred, gatherResults, succeed
from twisted.internet.defer import TimeoutError as TimedOut
from twisted.python.failure import Failure

import zlayer_consensus as zc
from zlayer_consensus.errors import CallFailed, ConsensusError, IndeterminateError

from ._bank import ACCOUNTS, CLOSED_ACCOUNT, MAX_ITEMS, Deposit
from ._cluster import Cluster
from ._history import CLIENT, JSON_CLIENT, QUERIES, Call, LiveQuery, Period, is_client, member_of, pinned_to
from ._json_client import JsonClient

ROUTES: Final = ("leader", "follower", "client", "pinned client", "client in JSON")
MOST_CALLS: Final = 3000
"""Bounds a flood and a loop of bursts, and with them the real time of a run."""


def spread(random: Random, least: float, most: float) -> float:
    """Draw a number with two digits, with the same chance for each power of ten."""
    return float(f"{exp(random.uniform(log(least), log(most))):.2g}")


def draw_timeout(random: Random) -> float:
    return random.choice((1, 2, 10, 10, 10, 60))


class Caller:
    """Makes calls from the programs in the members, or with a client of its own, and records them.

    :param is_wanted: returns whether traffic without an end of its own is to go on.
    """

    def __init__(self, cluster: Cluster, random: Random, is_wanted: Callable[[], bool]) -> None:
        self.cluster, self.random, self.is_wanted = cluster, random, is_wanted
        self._clients: dict[int, Any] = {}
        self._batchers: dict[tuple[object, float], zc.Batcher[Deposit, int]] = {}

    def choose(self, route: str = "") -> int:
        """Return who calls on a route, by default on any."""
        followers = [each for each in self.cluster.processes if each != self.cluster.leader_id]
        callers = {
            "leader": [self.cluster.leader_id],
            "follower": followers,
            "client": [CLIENT],
            "pinned client": list(map(pinned_to, self.cluster.processes)),
            "client in JSON": [JSON_CLIENT],
        }
        return self.random.choice(callers[route or self.random.choice(ROUTES)])

    def program(self, at: int) -> tuple[zc.Calls[Any, Any], Callable[[], bool]] | None:
        """Return what a program calls, and a function that says whether it has ended; None if it does not run now."""
        if is_client(at):
            if at not in self._clients:
                client = self.cluster.client(member_of(at))
                self._clients[at] = JsonClient(client, self.cluster.as_json) if at == JSON_CLIENT else client
            return self._clients[at], lambda: False
        process = self.cluster.processes[at]
        is_running = process.was_ready and not process.is_stopping and self.cluster.is_running(process)
        return (process.node, lambda: process.is_stopping) if is_running else None

    def _batcher(self, at: int, target: zc.Calls[Any, Any], timeout: float) -> zc.Batcher[Deposit, int]:
        """Return the batcher of a program. That of a member pauses and ends with its process."""
        if (target, timeout) not in self._batchers:
            clock = self.cluster.clock if is_client(at) else self.cluster.processes[at].clock
            self._batchers[target, timeout] = zc.Batcher(
                lambda deposits: target.propose(self.cluster.make_batch(deposits), timeout=timeout),
                clock=clock,
                max_items=MAX_ITEMS,
            )
        return self._batchers[target, timeout]

    def call(self, at: int, method: str, seconds: float, *extra: object, timeout: float = 10) -> Deferred[Call | None]:
        """Make a call, unless the program does not run. Fires with its record when it has ended."""
        cluster, calls = self.cluster, self.cluster.history.calls
        if (program := self.program(at)) is None:
            return succeed(None)
        target, has_ended = program
        account = CLOSED_ACCOUNT if self.random.random() < 0.03 else self.random.choice(ACCOUNTS)
        cost = cluster.cost_of(method, seconds)
        call = Call(len(calls) + 1, at, method, account, seconds, cost, extra, timeout, cluster.now)
        calls.append(call)

        def ended(result: int | Failure) -> Call:
            call.ended = cluster.now
            if isinstance(result, Failure) and result.check(TimedOut) and has_ended():
                return call
            if isinstance(result, Failure):
                error = result.value
                call.outcome = error.exception if isinstance(error, CallFailed) else type(error).__name__
                call.is_in_doubt, call.error = isinstance(error, IndeterminateError), str(error)
                call.outcome = "lost" if has_ended() else call.outcome
            else:
                call.outcome, call.is_in_doubt, call.balance = "ok", False, result
            return call

        if method == "deposit_many":
            batcher = self._batcher(at, target, timeout)
            call.batcher = batcher
            sent = batcher(Deposit(call.id, account, seconds))
        else:
            send: Any = target.query if method in QUERIES else target.propose
            sent = send(cluster.make_call(method, call.id, account, seconds, *extra), timeout=timeout)
        return sent.addTimeout(timeout + 30, cluster.clock).addBoth(ended)  # that of a dead process may never fire


class Bursts(NamedTuple):
    """Programs make many calls at once, and wait for all of them. On the route ``members``, that of each does."""

    route: str
    method: str
    size: int
    rounds: int
    seconds: float
    timeout: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        size = round(max(spread(random, 1, 1000), spread(random, 1, 1000)))
        rounds = random.choice((1, min(100, MOST_CALLS // 2 // size)))
        route = random.choice(ROUTES if rounds == 1 else ("members", "members", "members", "client"))
        method = "deposit" if random.random() < 0.8 else "balance"
        return cls(route, method, size, rounds, spread(random, 0.0001, 0.005), draw_timeout(random))

    async def run(self, caller: Caller) -> None:
        callers = caller.cluster.processes if self.route == "members" else [caller.choose(self.route)]
        await gatherResults([Deferred.fromCoroutine(self._loop(caller, at)) for at in callers])

    async def _loop(self, caller: Caller, at: int) -> None:
        for _ in range(self.rounds):
            calls = [caller.call(at, self.method, self.seconds, timeout=self.timeout) for _ in range(self.size)]
            await gatherResults(calls)


class Batches(NamedTuple):
    """The callers of a program share a ``Batcher``. At each interval, ``size`` of them call, without waiting."""

    route: str
    size: int
    rounds: int
    interval: float
    timeout: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        size = round(spread(random, 1, 600))
        rounds = random.randint(1, min(50, MOST_CALLS // 2 // size))
        route = random.choice(("leader", "follower", "client", "pinned client"))
        return cls(route, size, rounds, spread(random, 0.01, 1), draw_timeout(random))

    async def run(self, caller: Caller) -> None:
        at = caller.choose(self.route)
        calls = []
        for _ in range(self.rounds):
            calls += [caller.call(at, "deposit_many", 0.0001, timeout=self.timeout) for _ in range(self.size)]
            await caller.cluster.sleep(self.interval)
        await gatherResults(calls)


class LiveQueries(NamedTuple):
    """Programs follow balances. One whose loop ends starts another a second later."""

    loops: int

    @classmethod
    def draw(cls, random: Random) -> Self:
        return cls(round(spread(random, 1, 8)))

    async def run(self, caller: Caller) -> None:
        loops = [(caller.choose(), caller.random.choice(ACCOUNTS)) for _ in range(self.loops)]
        await gatherResults([Deferred.fromCoroutine(_keep_watching(caller, *each)) for each in loops])


async def _keep_watching(caller: Caller, at: int, account: int) -> None:
    cluster = caller.cluster

    async def watch(target: zc.Calls[Any, Any], live: LiveQuery, has_ended: Callable[[], bool]) -> None:
        try:
            async for balance in target.watch(cluster.make_call("balance", 0, account, 0.001)):
                live.results.append((cluster.now, balance))
            live.error = "without an error"
        except CancelledError:
            pass  # it is no longer wanted
        except ConsensusError as error:
            live.error = "" if has_ended() else str(error)
        live.period.end = min(live.period.end, cluster.now)

    while caller.is_wanted():
        await cluster.sleep(1)
        if program := caller.program(at):
            (target, has_ended), live = program, LiveQuery(at, account, Period(cluster.now))
            cluster.history.live_queries.append(live)
            watching = Deferred.fromCoroutine(watch(target, live, has_ended))
            while caller.is_wanted() and not has_ended() and not watching.called:
                await cluster.sleep(0.5)
            watching.cancel()
