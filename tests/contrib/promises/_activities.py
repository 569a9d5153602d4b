"""The traffic and the deploys that only a class has."""

from __future__ import annotations

from random import Random
from typing import NamedTuple, Self

from twisted.internet.defer import Deferred, gatherResults

from tests.promises._bank import Release
from tests.promises._cluster import Cluster
from tests.promises._history import Call
from tests.promises._operations import restart
from tests.promises._traffic import MOST_CALLS, ROUTES, Caller, draw_timeout, spread

from ._history import ClassHistory


class Steady(NamedTuple):
    """Quick commands and queries on all routes. With ``bug_share``, so many of them meet the old bug."""

    rate: float
    bug_share: float
    timeout: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        return cls(spread(random, 0.2, 8), random.choice((0, 0.02, 0.1, 0.1, 0.4)), draw_timeout(random))

    async def run(self, caller: Caller) -> None:
        random = caller.random
        while caller.is_wanted():
            method = random.choice(("deposit", "balance", "split", "share", "submit"))
            parts = [int(random.random() >= self.bug_share)] if method in ("split", "share") else []
            _ = caller.call(caller.choose(), method, 0.001, *parts, timeout=self.timeout)
            await caller.cluster.sleep(random.expovariate(self.rate))


class Flood(NamedTuple):
    """Calls arrive at ``load`` times the capacity, whatever becomes of them."""

    route: str
    method: str
    load: float
    seconds: float
    timeout: float
    duration: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        method, timeout = random.choice(("deposit", "submit", "balance", "balance")), draw_timeout(random)
        load, duration = max(spread(random, 0.1, 10), spread(random, 0.1, 10)), timeout + spread(random, 8, 45)
        seconds = min(timeout / 20, max(spread(random, 0.02, 0.2), round(load * duration / MOST_CALLS, 3)))
        return cls(random.choice(ROUTES), method, load, seconds, timeout, duration)

    async def run(self, caller: Caller) -> None:
        cluster, at, calls = caller.cluster, caller.choose(self.route), list[Deferred[Call | None]]()
        start, rate = cluster.now, self.load / cluster.cost_of(self.method, self.seconds)
        while cluster.now < start + self.duration and len(calls) < 2 * MOST_CALLS and caller.program(at):
            while len(calls) <= (cluster.now - start) * rate:
                calls.append(caller.call(at, self.method, self.seconds, timeout=self.timeout))
            await cluster.sleep(self.seconds * caller.random.uniform(0.5, 1))
        if (ended := [each for each in await gatherResults(calls) if each]) and self.load > 1:
            cluster.history.floods.append(ended)


class SlowCalls(NamedTuple):
    """A method that is usually quick takes long for a few calls in a row."""

    route: str
    method: str
    calls: int
    seconds: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        method = random.choice(("deposit", "deposit", "balance"))
        return cls(random.choice(ROUTES), method, random.randint(1, 6), spread(random, 0.5, 4))

    async def run(self, caller: Caller) -> None:
        at = caller.choose(self.route)
        for _ in range(self.calls):
            await caller.call(at, self.method, self.seconds)


class BadInput(NamedTuple):
    """A caller meets the old bug, and tries again a few times."""

    method: str
    calls: int
    interval: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        return cls(random.choice(("split", "share")), random.randint(1, 8), spread(random, 0.3, 5))

    async def run(self, caller: Caller) -> None:
        at = caller.choose()
        for _ in range(self.calls):
            await caller.call(at, self.method, 0.001, 0)
            await caller.cluster.sleep(self.interval)


class Orders(NamedTuple):
    """Commands set timers that are due after ``takes`` seconds, or enqueue tasks that run for so long."""

    kind: str
    calls: int
    takes: float
    interval: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        kind, calls = random.choice(("timer", "mail", "collect", "collect")), round(spread(random, 1, 50))
        takes = (
            spread(random, 0.001, 0.05) if kind == "mail" else max(spread(random, 0.01, 30), random.randint(-30, 30))
        )
        return cls(kind, calls, takes, spread(random, 0.01, 60 / calls))

    async def run(self, caller: Caller) -> None:
        for _ in range(self.calls):
            _ = caller.call(caller.choose(), "order", 0.001, self.kind, self.takes, timeout=60)
            await caller.cluster.sleep(self.interval)


def _has_failed(cluster: Cluster, release: Release) -> bool:
    assert isinstance(cluster.history, ClassHistory)
    return cluster.history.has_failed(release)


class Rollout(NamedTuple):
    """One member after the other is restarted, voters first. A bad release is rolled back, even if it has passed.

    :param change: ``restart``, ``good``, ``additive``, ``migration``, ``rollback``, or the method that is broken.
    :param waits_for_probation: as ``status --wait`` does. Kubernetes waits only for readiness.
    :param reaction: the seconds before the rollback of a bad release.
    """

    change: str
    is_shuffled: bool
    waits_for_probation: bool
    downtime: float
    reaction: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        broken = random.choice(("deposit", "balance", "balance", "split", "share"))
        change = random.choice(("restart", "good", "good", "additive", "migration", "rollback", broken, broken))
        return cls(change, random.random() < 0.5, random.random() < 0.6, spread(random, 0.1, 8), spread(random, 5, 90))

    def _release(self, cluster: Cluster) -> Release:
        present, newest = cluster.deployed[-1], cluster.newest
        if self.change == "restart":
            return present
        if self.change == "rollback":  # nothing is promised for one behind a migration that is not additive
            former = [each for each in cluster.deployed if each != present and each.moves == present.moves]
            return former[-1] if former else present
        moves, additions = newest.moves + (self.change == "migration"), newest.additions + (self.change == "additive")
        broken = "" if self.change in ("good", "additive", "migration") else self.change
        cluster.newest = Release(newest.number + 1, moves, additions, broken)
        return cluster.newest

    async def run(self, caller: Caller) -> None:
        cluster, release, done = caller.cluster, self._release(caller.cluster), list[int]()
        voters = caller.random.sample(cluster.voters, len(cluster.voters)) if self.is_shuffled else cluster.voters[::-1]
        for at in voters + cluster.learners:
            done.append(at)
            await self._restart(cluster, at, release)
            if _has_failed(cluster, release) and release.moves == cluster.deployed[-1].moves:
                break
        else:
            if not release.broken:
                cluster.deployed.append(release)
                return
        await cluster.sleep(self.reaction)
        for at in reversed(done):
            await self._restart(cluster, at, cluster.deployed[-1])

    async def _restart(self, cluster: Cluster, at: int, release: Release) -> None:
        def is_done() -> bool:
            if (status := cluster.statuses.get(at)) is None or status.release is None:
                return False
            is_waiting = self.waits_for_probation and status.release.is_on_probation
            return _has_failed(cluster, release) or (status.ready and not is_waiting)

        await restart(cluster, at, release, self.downtime, is_done)
