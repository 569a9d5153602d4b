"""The traffic and the deploys of the state machine."""

from __future__ import annotations

from random import Random
from typing import Final, NamedTuple, Self

from twisted.internet.defer import CancelledError, gatherResults
from twisted.internet.task import deferLater

import zlayer_consensus as zc
from zlayer_consensus.errors import NodeStopped

from ._bank import Release
from ._cluster import Cluster
from ._history import LostLease
from ._machine import version_of
from ._operations import ROLLOUT_SECONDS, restart
from ._traffic import ROUTES, Caller, draw_timeout, spread

CAPACITY: Final = zc.ConsensusConfig().max_pending_proposals
"""So many commands may wait at a member, and so many queries."""
_WAVE_SECONDS: Final = 4.0


class Steady(NamedTuple):
    """Commands and queries on all routes."""

    rate: float
    timeout: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        return cls(spread(random, 0.2, 8), draw_timeout(random))

    async def run(self, caller: Caller) -> None:
        while caller.is_wanted():
            method = caller.random.choice(("deposit", "balance"))
            _ = caller.call(caller.choose(), method, 0, timeout=self.timeout)
            await caller.cluster.sleep(caller.random.expovariate(self.rate))


class Flood(NamedTuple):
    """Every few seconds, a program makes ``load`` times as many calls at once as may wait at a member."""

    route: str
    method: str
    load: float
    waves: int
    timeout: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        method = random.choice(("deposit", "balance"))
        load = random.choice((0.1, 0.3, spread(random, 1.1, 1.5)))
        return cls(random.choice(ROUTES), method, load, 1, random.choice((10, 10, 60)))

    async def run(self, caller: Caller) -> None:
        at = caller.choose(self.route)
        size = round(self.load * CAPACITY)
        waves = []
        for _ in range(self.waves):
            waves.append(gatherResults([caller.call(at, self.method, 0, timeout=self.timeout) for _ in range(size)]))
            await caller.cluster.sleep(_WAVE_SECONDS)
        for wave in await gatherResults(waves):
            calls = [each for each in wave if each]
            if len(calls) > CAPACITY:
                caller.cluster.history.floods.append(calls)


class Timers(NamedTuple):
    """Commands set timers that are due after so many seconds."""

    calls: int
    after: float
    interval: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        calls = round(spread(random, 1, 50))
        after = max(spread(random, 0.01, 30), random.randint(-30, 30))
        return cls(calls, after, spread(random, 0.01, 60 / calls))

    async def run(self, caller: Caller) -> None:
        for _ in range(self.calls):
            _ = caller.call(caller.choose(), "order", 0, "timer", self.after, timeout=60)
            await caller.cluster.sleep(self.interval)


class Holder(NamedTuple):
    """A program holds a lease for so many seconds, or until it ends."""

    route: str
    ttl: float
    seconds: float
    overrun: float = 0

    @classmethod
    def draw(cls, random: Random) -> Self:
        route = random.choice(("leader", "follower", "client", "pinned client"))
        return cls(route, random.choice((10, 10, 30)), spread(random, 10, 90), random.choice((0, 3600)))

    async def run(self, caller: Caller) -> None:
        cluster = caller.cluster
        at = caller.choose(self.route)
        if (program := caller.program(at)) is None:
            return
        target, has_ended = program

        async def work(lease: zc.Lease) -> None:
            relied_until = cluster.now
            try:
                while True:
                    if lease.remaining:
                        relied_until = cluster.now + lease.remaining
                    await deferLater(target.clock, 0.5)
            except CancelledError:
                if not lease.alive and not has_ended():
                    loss = LostLease(cluster.now, at, self.ttl, self.overrun, relied_until)
                    cluster.history.lost_leases.append(loss)
                raise

        holding = zc.while_leased(target, work, ttl=self.ttl, overrun=self.overrun)
        _ = holding.addErrback(lambda failure: failure.trap(CancelledError, NodeStopped))
        await cluster.until(has_ended, self.seconds)
        holding.cancel()


class Rollout(NamedTuple):
    """One member after the other is restarted, and then the operator waits for the version of the release.

    :param change: ``restart``, ``good`` for new code with the same version, ``additive`` or ``migration``.
    :param is_abandoned: whether the operator goes back instead of restarting the last member.
    :param reaction: the seconds before that.
    """

    change: str
    is_shuffled: bool = False
    downtime: float = 1
    is_abandoned: bool = False
    reaction: float = 5

    @classmethod
    def draw(cls, random: Random) -> Self:
        change = random.choice(("restart", "good", "additive", "additive", "migration", "migration", "migration"))
        return cls(change, random.random() < 0.5, spread(random, 0.1, 8), random.random() < 0.2, spread(random, 5, 90))

    def _release(self, cluster: Cluster) -> Release:
        present = cluster.deployed[-1]
        if self.change == "restart":
            return present
        moves = present.moves + (self.change == "migration")
        additions = present.additions + (self.change == "additive")
        cluster.newest = Release(cluster.newest.number + 1, moves, additions)
        return cluster.newest

    async def run(self, caller: Caller) -> None:
        cluster = caller.cluster
        release = self._release(cluster)
        members = cluster.voters[::-1] + cluster.learners
        if self.is_shuffled:
            caller.random.shuffle(members)

        *others, last = members
        for at in others:
            await self._restart(cluster, at, release)
        if self.is_abandoned:
            await cluster.sleep(self.reaction)
            for at in reversed(others):
                await self._restart(cluster, at, cluster.deployed[-1])
        else:
            await self._restart(cluster, last, release)
            cluster.deployed.append(release)
            await _wait_for_version(cluster, version_of(release))

    async def _restart(self, cluster: Cluster, at: int, release: Release) -> None:
        def is_ready() -> bool:
            return at in cluster.statuses and cluster.statuses[at].ready

        await restart(cluster, at, release, self.downtime, is_ready)


async def _wait_for_version(cluster: Cluster, version: int) -> None:
    """3: The version rises when all members have a release."""

    def versions() -> list[int]:
        return [each.applied_version for each in cluster.statuses.values()]

    if not await cluster.until(lambda: versions() == [version] * len(cluster.processes), ROLLOUT_SECONDS):
        cluster.violated(3, "the version does not rise", f"the members are at {versions()}, and not at {version}")
