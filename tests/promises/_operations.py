"""What an operator does to the members, and what happens to them. At most one is down or paused at a time."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager, suppress
from random import Random
from typing import Final, NamedTuple, Self

from zlayer_consensus.errors import ConsensusError

from ._bank import Release
from ._cluster import Cluster
from ._history import Period
from ._traffic import Caller, spread

ROLLOUT_SECONDS: Final = 150.0
"""How long an operator waits for one member."""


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


async def restart(cluster: Cluster, at: int, release: Release, downtime: float, is_done: Callable[[], bool]) -> None:
    """Restart a member with a release, and wait until the operator may go on to the next."""
    async with _outage(cluster, "restart", at):
        await cluster.stop(at)
        await cluster.sleep(downtime)
        cluster.note(f"--- node {at} starts with {release}")
        await cluster.start(at, release)
    if not await cluster.until(is_done, ROLLOUT_SECONDS):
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
