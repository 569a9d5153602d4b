"""
Nodes are suspended with SIGSTOP for a while, and resume without knowing it.

A follower that resumes must not change the term (H-10). A leader that resumes after the others have elected a new
leader and written new values must never return an old value to a linearizable read.

``python -m tests.acceptance.stopped follower --seconds 10``
"""

from __future__ import annotations

import argparse
import re
import sys
import time
from collections import Counter
from collections.abc import Coroutine, Mapping
from pathlib import Path
from typing import Any

from tests.kits.system import ClusterFailed

from ._clients import Client, Register
from ._harness import (
    LONG_TIMEOUTS,
    SHORT_TIMEOUTS,
    STEADY_TIMEOUTS,
    WAIT_TIMEOUT,
    Harness,
    run_concurrently,
    run_scenario,
)
from ._http import NoResponse
from ._monitor import Violation

__all__ = ["StoppedFollower", "StoppedLeader", "main"]

# The node whose election timeouts are practically infinite.
_NEVER_TIMES_OUT = 1
_ENDLESS_TIMEOUTS = {"election_timeout_min_ms": 500_000, "election_timeout_max_ms": 1_000_000}


async def keep_writing(harness: Harness, client: Client, register: Register) -> None:
    """Increment a key until the scenario is finished."""
    while not harness.finished:
        await client.put(register)
        await harness.sleep(0.005)


async def restart_with_election_timeouts(harness: Harness, node_id: int, timeouts: Mapping[str, int]) -> None:
    """Give one node other election timeouts than the rest."""
    path = Path(harness.cluster.nodes[node_id].directory, "node.toml")
    text = path.read_text("utf-8")
    for name in ("election_timeout_min_ms", "election_timeout_max_ms"):
        text = re.sub(rf"{name} = \d+", f"{name} = {timeouts[name]}", text)
    path.write_text(text, "utf-8")

    harness.kill([node_id])
    harness.restart([node_id])
    await harness.cluster.wait_ready([node_id], timeout=WAIT_TIMEOUT)


class StoppedFollower:
    """Suspends a follower while writes continue, and checks that the term and the leader stay the same.

    The others have longer election timeouts than this follower, so that a busy machine causes no election.

    :param seconds: how long it is stopped.
    """

    def __init__(self, harness: Harness, seconds: float) -> None:
        self._harness = harness
        self._seconds = seconds
        self._register = Register("count")

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        await harness.start()
        client = Client(harness)
        await client.open()
        await run_concurrently([self._suspend(), keep_writing(harness, client, self._register)])
        for node_id in harness.running:
            await client.read(self._register, node_id)
        await harness.wait_for_agreement()
        harness.check_logs()

    async def _suspend(self) -> None:
        harness = self._harness
        leader = await harness.leader()
        follower = next(node_id for node_id in harness.running if node_id != leader)
        await restart_with_election_timeouts(harness, follower, LONG_TIMEOUTS)
        term = (await harness.monitor.status(leader))["term"]

        before = self._register.acknowledged
        harness.pause(follower)
        await harness.sleep(self._seconds)
        during = self._register.acknowledged
        harness.unpause(follower)

        await self._check_leader_is_stable(follower, leader, term)
        harness.report(
            f"follower {follower} was stopped for {self._seconds:g} s: {during - before} writes meanwhile, "
            f"{self._register.acknowledged - during} after; node {leader} leads in term {term} as before"
        )
        harness.finished = True

    async def _check_leader_is_stable(self, follower: int, leader: int, term: int) -> None:
        """Check that the term and the leader stay the same for longer than the follower's election timeout."""
        harness = self._harness
        end = time.monotonic() + 1.5 * LONG_TIMEOUTS["election_timeout_max_ms"] / 1000
        while time.monotonic() < end:
            for node_id in harness.running:
                status = await harness.monitor.status(node_id)
                if status["term"] != term or status["leader_id"] not in (leader, None):
                    raise Violation(
                        f"node {follower} was stopped for {self._seconds:g} s in term {term} of node {leader}, then "
                        f"node {node_id} is in term {status['term']} of node {status['leader_id']}"
                    )
            await harness.sleep(0.1)


class StoppedLeader:
    """Suspends the leader while clients keep reading from it, and checks that no read returns a stale value.

    The leader's timeouts are so long that no timer makes it step down when it resumes, which would otherwise be the
    first thing it does. Its responses must be correct anyway.

    :param seconds: how long it is stopped, and longer if the others need it to elect another leader.
    :param rounds: how often the leader is suspended.
    :param readers: the number of concurrent reads of each kind.
    """

    def __init__(self, harness: Harness, seconds: float, rounds: int = 1, readers: int = 20) -> None:
        self._harness = harness
        self._seconds = seconds
        self._rounds = rounds
        self._readers = readers
        self._register = Register("count")
        self._outcomes: Counter[str] = Counter()
        self._outcomes_while_paused = Counter[str]()

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        await harness.start()
        await restart_with_election_timeouts(harness, _NEVER_TIMES_OUT, _ENDLESS_TIMEOUTS)
        for round_ in range(1, self._rounds + 1):
            await self._round(round_)
        for node_id in harness.running:
            await Client(harness).read(self._register, node_id)
        await harness.wait_for_agreement()
        harness.check_logs()

    async def _round(self, round_: int) -> None:
        harness = self._harness
        leader = await self._make_leader(_NEVER_TIMES_OUT)
        writer = Client(harness, avoid=[leader])
        await writer.open()
        self._outcomes.clear()
        self._outcomes_while_paused.clear()
        finished: list[bool] = []
        try:
            await run_concurrently(
                [self._suspend(leader, finished), self._write(writer, finished), *self._reads(leader, finished)]
            )
        finally:
            finished.append(True)
        if not self._outcomes_while_paused["value"] + self._outcomes_while_paused["refused"]:
            raise ClusterFailed(
                f"node {leader} responded to no read sent while it was suspended, so nothing was tested"
            )
        harness.report(
            f"round {round_}: of node {leader}: {dict(self._outcomes)}; "
            f"sent while suspended: {dict(self._outcomes_while_paused)}"
        )

    async def _make_leader(self, node_id: int) -> int:
        """Make a node the leader."""
        harness = self._harness
        end = time.monotonic() + WAIT_TIMEOUT
        while (leader := await harness.leader()) != node_id:
            response = await harness.http.post(leader, "/v1/transfer", {"target": node_id})
            if time.monotonic() > end:
                raise ClusterFailed(f"leadership was not handed to node {node_id}: {response.code} {response.body!r}")
            await harness.sleep(0.1)
        return node_id

    async def _suspend(self, leader: int, finished: list[bool]) -> None:
        harness, register = self._harness, self._register
        await harness.until(lambda: self._outcomes["value"] >= 2 * self._readers, "reads before")
        started = time.monotonic()
        harness.pause(leader)
        # At most one write was in flight, so a second acknowledgement must come from the other nodes.
        before = register.acknowledged
        await harness.until(lambda: register.acknowledged > before + 1, "a write after the leader was stopped")
        outage = time.monotonic() - started
        await harness.sleep(max(0.0, started + self._seconds - time.monotonic()))
        during = register.acknowledged
        harness.unpause(leader)
        await harness.until(lambda: register.acknowledged > during + 1, "a write after the leader resumed")
        await harness.cluster.wait_ready([leader], timeout=60)
        served = self._outcomes["value"]
        await harness.until(lambda: self._outcomes["value"] > served + self._readers, "reads after")
        harness.report(f"node {leader} was stopped for {self._seconds:g} s; writes stood still for {outage:.2f} s")
        finished.append(True)

    async def _write(self, writer: Client, finished: list[bool]) -> None:
        while not finished:
            await writer.put(self._register)
            await self._harness.sleep(0.005)

    def _reads(self, leader: int, finished: list[bool]) -> list[Coroutine[Any, Any, None]]:
        queries = ["", "?forward=no", "?timeout=60", "?timeout=60&forward=no"]
        return [self._read(leader, query, finished) for query in queries for _ in range(self._readers // 2)]

    async def _read(self, leader: int, query: str, finished: list[bool]) -> None:
        """Read from one node repeatedly. While it is suspended, the kernel queues its connections."""
        harness = self._harness
        client = Client(harness)
        while not finished:
            paused = leader in harness.paused
            try:
                served = await client.get(self._register, leader, query, timeout=60)
            except NoResponse:
                outcome = "none"
            else:
                outcome = "value" if served else "refused"
            self._outcomes[outcome] += 1
            if paused:
                self._outcomes_while_paused[outcome] += 1
            # There are enough readers that some reads are sent just before the suspension, and others during it.
            await harness.sleep(
                harness.random.uniform(0, 0.5 * self._seconds) if paused else harness.random.uniform(0, 0.1)
            )


def main() -> int:
    """Run one of the two at full length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("who", choices=("follower", "leader"))
    parser.add_argument("--seconds", type=float, default=10)
    parser.add_argument("--rounds", type=int, default=3, help="how many leaders are stopped")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    def follower(harness: Harness) -> Coroutine[Any, Any, None]:
        return StoppedFollower(harness, options.seconds).run()

    def leader(harness: Harness) -> Coroutine[Any, Any, None]:
        return StoppedLeader(harness, options.seconds, options.rounds).run()

    deadline = 600 + (300 + options.seconds) * options.rounds
    if options.who == "follower":
        return run_scenario("stopped-follower", follower, raft=STEADY_TIMEOUTS, seed=options.seed, deadline=deadline)
    return run_scenario("stopped-leader", leader, raft=SHORT_TIMEOUTS, seed=options.seed, deadline=deadline)


if __name__ == "__main__":
    sys.exit(main())
