"""What an operator does to the members, and what happens to them. At most one is down or paused at a time."""

from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Final, NamedTuple, Self

from zlayer_consensus.errors import ConsensusError

from ._application import Release
from ._cluster import Cluster
from ._history import Period
from ._traffic import Caller, spread

_ROLLOUT_SECONDS: Final = 150.0
"""How long an operator waits for one member. A probation starts again if its leader is lost."""


@asynccontextmanager
async def _outage(cluster: Cluster, kind: str, at: int) -> AsyncIterator[None]:
    """Record an outage. It lasts until the member has caught up."""
    async with cluster.outage:
        cluster.note(f"--- {kind} of node {at}")
        cluster.history.outages.append(period := Period(cluster.now, kind=kind, at=at))
        yield
        index = max(each.commit_index for each in cluster.statuses.values())
        await cluster.until(lambda: at in cluster.statuses and cluster.statuses[at].last_applied >= index, 30)
        period.end = cluster.now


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
            if cluster.has_failed(release) and release.moves == cluster.deployed[-1].moves:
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
            return cluster.has_failed(release) or (status.ready and not is_waiting)

        async with _outage(cluster, "restart", at):
            await cluster.stop(at)
            await cluster.sleep(self.downtime)
            cluster.note(f"--- node {at} starts with {release}")
            await cluster.start(at, release)
        if not await cluster.until(is_done, _ROLLOUT_SECONDS):
            status = cluster.processes[at].node.metrics()
            cluster.violated(3, "a rollout is stuck", f"node {at}: {status.not_ready}; {status.release}")


class Transfer(NamedTuple):
    """The operator asks for another leader. That may be refused, or undone for the sake of a newer release."""

    times: int

    @classmethod
    def draw(cls, random: Random) -> Self:
        return cls(random.randint(1, 2))

    async def run(self, caller: Caller) -> None:
        cluster = caller.cluster
        for _ in range(self.times):
            async with _outage(cluster, "transfer", cluster.leader_id):
                with suppress(ConsensusError):
                    await cluster.processes[cluster.leader_id].node.transfer_leadership()
            await cluster.sleep(spread(caller.random, 0.1, 10))


class SlowLeader(NamedTuple):
    """Each turn of the leader's event loop blocks for ``turn`` seconds.

    Seeds do not draw this, because the other promises do not allow for the time that it adds to each call.
    """

    turn: float
    duration: float

    async def run(self, caller: Caller) -> None:
        cluster = caller.cluster
        process, period = cluster.processes[cluster.leader_id], Period(cluster.now, cluster.now + self.duration)
        cluster.history.slow_leaders.append(period)
        process.is_slow = True
        while cluster.now < period.end:
            process.clock.pause(cluster.now + self.turn, timers_late=1e-6)  # a turn handles sockets, and then timers
            await cluster.sleep(self.turn + 2e-6)
        process.is_slow = False


class Fault(NamedTuple):
    """A member is paused or killed, or loses its power, and is back after so many seconds."""

    kind: str
    role: str
    seconds: float

    @classmethod
    def draw(cls, random: Random) -> Self:
        kind, role = random.choice(("pause", "crash", "power loss")), random.choice(("leader", "follower"))
        return cls(kind, role, spread(random, 0.2, 20))

    async def run(self, caller: Caller) -> None:
        cluster, at = caller.cluster, caller.choose(self.role)
        async with _outage(cluster, self.kind, at):
            process = cluster.processes[at]
            if self.kind == "pause":
                process.clock.pause(cluster.now + self.seconds)
                await cluster.sleep(self.seconds)
            else:
                cluster.kill(at, silent=self.kind == "power loss")
                await cluster.sleep(self.seconds)
                await cluster.start(at, process.release)
