"""
A snapshot of a large store is taken, sent to a lagging node and installed there, while writes continue.

Meanwhile no event loop may stall for longer than 50 ms, no node may use more than a few chunks of extra memory, and the
leader must not change. The nodes' own probes measure the delays. The machine can cause delays too, so an idle process
is measured for comparison, and the scenario runs several rounds: a stall caused by a node would show in every round, so
one round without any is enough.

``python -m tests.contrib.acceptance.snapshot_load --keys 1000000``
"""

from __future__ import annotations

import argparse
import os
import sys
import time
from collections import defaultdict
from collections.abc import Coroutine
from typing import Any

import attrs

from tests.acceptance._clients import content
from tests.acceptance._harness import Harness, run_concurrently, run_scenario
from tests.acceptance._http import NoResponse
from tests.acceptance._monitor import Violation
from tests.acceptance._snapshots import fill, key_of, settings, take_snapshot
from tests.kits.system import ClusterFailed, child_environment

from ._baseline import Baseline
from ._store import Store

__all__ = ["SnapshotLoad", "main"]

_LIMIT_MS = 50.0
_TAKING_MIB = 4.0
"""The extra memory that a node may use while it takes a snapshot; one MiB is four chunks."""
_TRANSFER_MIB = 8.0
"""The same while it sends or installs one, which needs about 4 MiB of buffers. 200 000 keys have 20 MB of values."""
_MISSED = 90
"""Writes while a node is down."""


@attrs.define
class Phase:
    """The measurements of one node during one phase.

    :param stalls: how often its loop was late by more than the limit.
    :param own_stalls: how often it took more processor time than that between two probes.
    :param longest_ms: the longest delay since its process started.
    :param work_ms: the most processor time of its loop between two probes, since its process started.
    :param before, peak: memory in MiB at the start of the phase, and the maximum.
    """

    node_id: int
    stalls: int = 0
    own_stalls: int = 0
    longest_ms: float = 0.0
    work_ms: float = 0.0
    before: float = 0.0
    peak: float = 0.0

    def __str__(self) -> str:
        """Return a one-line summary."""
        return (
            f"node {self.node_id}: late by more than 50 ms {self.stalls} times (since its start at the most "
            f"{self.longest_ms} ms; own work in one turn at the most {self.work_ms} ms); memory {self.before:.0f} MiB, "
            f"and up to {self.peak - self.before:.0f} more"
        )


class SnapshotLoad:
    """Takes and sends snapshots under load, and measures the nodes' delays and memory.

    :param keys: the number of keys in the store.
    :param rounds: how often a node is left behind.
    :param rate: background writes per second.
    :param strict: whether to check timing: no turn of a loop may use more processor time than the limit, and in one
        round no loop may be late. A busy machine can guarantee neither.
    """

    def __init__(self, harness: Harness, keys: int, rounds: int, rate: int = 200, strict: bool = True) -> None:
        self._harness = harness
        self._keys = keys
        self._rounds = rounds
        self._rate = rate
        self._strict = strict
        self._clean: dict[str, bool] = defaultdict(bool)
        self._phases: dict[int, Phase] = {}
        self._written = 0
        self._finished = False
        self._baseline = Baseline(os.path.join(harness.cluster.directory, "noise.txt"), child_environment())

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        try:
            await harness.start()
            started = time.monotonic()
            await fill(harness, range(self._keys))
            await harness.wait_for_agreement()
            harness.report(f"{self._keys} keys, {self._keys / (time.monotonic() - started):.0f}/s")
            await run_concurrently([self._measure(), self._write(), self._run_rounds()])
        finally:
            self._baseline.stop()
        harness.check_logs()

    # Background tasks

    async def _write(self) -> None:
        """Change keys all over the store, at an even rate."""
        harness = self._harness
        due = time.monotonic()
        leader = await harness.leader()
        while not self._finished:
            due += 1 / self._rate
            number = harness.random.randrange(self._keys)
            body = content(str(number), 2 + self._written)
            response = await harness.http.send(leader, harness.keys.put(key_of(number), body), timeout=30)
            if response.code != 200:
                raise Violation(f"node {leader} no longer accepts writes: {response.code} {response.body!r}")
            self._written += 1
            if (wait := due - time.monotonic()) > 0:
                await harness.sleep(wait)
            else:
                due = max(due, time.monotonic() - 0.5)

    async def _measure(self) -> None:
        """Sample the memory use of all nodes."""
        while not self._finished:
            for phase in list(self._phases.values()):
                phase.peak = max(phase.peak, self._memory(phase.node_id))
            await self._harness.sleep(0.05)

    def _memory(self, node_id: int) -> float:
        process = self._harness.cluster.nodes[node_id].process
        if process is None or process.poll() is not None:
            return 0.0
        with open(f"/proc/{process.pid}/statm", encoding="ascii") as file:
            return int(file.read().split()[1]) * os.sysconf("SC_PAGE_SIZE") / (1 << 20)

    async def _start_phase(self, nodes: list[int]) -> None:
        """Start measuring these nodes."""
        self._phases.clear()
        for node_id in nodes:
            loop = (await self._harness.monitor.status(node_id))["loop"]
            memory = self._memory(node_id)
            self._phases[node_id] = Phase(node_id, -loop["stalls"], -loop["own_stalls"], before=memory, peak=memory)

    async def _finish_phase(self, what: str, busy: list[int], growth: float, started: float, baseline: int) -> None:
        """Report and check the measurements.

        The nodes in ``busy`` may have grown by ``growth`` MiB. The others are not checked, because one that started
        recently is still filling its caches.
        """
        clean = True
        for phase in self._phases.values():
            loop = (await self._harness.monitor.status(phase.node_id))["loop"]
            phase.stalls += loop["stalls"]
            phase.own_stalls += loop["own_stalls"]
            phase.longest_ms, phase.work_ms = (round(1000 * loop[name], 1) for name in ("longest", "longest_work"))
            clean = clean and not phase.stalls
        seconds, idle = time.monotonic() - started, self._baseline.longest(baseline)
        self._harness.report(f"{what} in {seconds:.1f} s; an idle process was late by up to {idle} ms")
        for phase in self._phases.values():
            self._harness.report(f"    {phase}")
            if self._strict and phase.own_stalls:
                raise Violation(f"node {phase.node_id} worked for more than {_LIMIT_MS:g} ms without a pause")
            if phase.node_id in busy and phase.peak - phase.before > growth:
                raise Violation(f"node {phase.node_id} took {phase.peak - phase.before:.0f} MiB of memory more")
        self._clean[what.partition(", ")[2]] |= clean

    # The rounds

    async def _run_rounds(self) -> None:
        harness = self._harness
        leader = await harness.leader()
        term = (await harness.monitor.status(leader))["term"]
        for number in range(1, self._rounds + 1):
            down = [node_id for node_id in harness.running if node_id != leader][number % 2]
            await self._take_snapshots(f"round {number}, taken by all", harness.running)
            await self._take_snapshots(f"round {number}, taken by the leader", [leader])
            await self._send_snapshot(f"round {number}, sent and installed", leader, down)
            status = await harness.monitor.status(leader)
            if (status["role"], status["term"]) != ("leader", term):
                raise Violation(f"node {leader} led term {term}; now it is {status['role']} in term {status['term']}")
        self._finished = True
        harness.report(f"{self._written} writes meanwhile; node {leader} still leads term {term}")
        # Not checked when all nodes take a snapshot at once, because the machine may have too few cores for that.
        for what in ("taken by the leader", "sent and installed"):
            if self._strict and not self._clean[what]:
                raise Violation(f"{what}: in every round a loop was late by more than {_LIMIT_MS:g} ms")

    async def _take_snapshots(self, what: str, nodes: list[int]) -> None:
        """Make these nodes take a snapshot at the same time."""
        index = self._written
        await self._harness.until(lambda: self._written > index + 10, "new writes for the snapshot")
        baseline, started = self._baseline.lines(), time.monotonic()
        await self._start_phase(self._harness.running)
        await run_concurrently([take_snapshot(self._harness, node_id) for node_id in nodes])
        await self._finish_phase(what, nodes, _TAKING_MIB, started, baseline)

    async def _send_snapshot(self, what: str, leader: int, down: int) -> None:
        """Make a follower fall behind, and restart it so that it is sent a snapshot."""
        harness = self._harness
        missed = (await harness.monitor.status(down))["last"]["index"]
        await harness.stop([down])
        goal = self._written + _MISSED
        await harness.until(lambda: self._written >= goal, "writes while a node is down")
        index = await take_snapshot(harness, leader)
        purged = (await harness.monitor.status(leader))["purged"]
        if purged <= missed:
            raise ClusterFailed(f"the leader still has entry {missed + 1}; it purged up to {purged}")
        baseline, started = self._baseline.lines(), time.monotonic()
        await self._start_phase([node_id for node_id in harness.running if node_id != down])
        harness.restart([down])
        await self._installed(down, index)
        await self._finish_phase(what, [leader, down], _TRANSFER_MIB, started, baseline)

    async def _installed(self, down: int, index: int) -> None:
        """Wait until a node has installed a snapshot at or after this index. Measure it from its first response."""
        harness, end = self._harness, time.monotonic() + 300
        while time.monotonic() < end:
            harness.check_running()
            try:
                status = await harness.monitor.status(down)
            except NoResponse:
                await harness.sleep(0.05)
                continue
            if down not in self._phases:
                memory = self._memory(down)
                self._phases[down] = Phase(down, before=memory, peak=memory)
            if (
                status["snapshot"] is not None
                and status["snapshot"]["index"] >= index
                and status["last_applied"] >= index
            ):
                return
            await harness.sleep(0.1)
        raise ClusterFailed(f"node {down} has not installed the snapshot of index {index}")


def main() -> int:
    """Run the scenario at full length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--keys", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=3)
    parser.add_argument("--rate", type=int, default=200)
    parser.add_argument("--lenient", action="store_true", help="do not check any timing")
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()

    def scenario(harness: Harness) -> Coroutine[Any, Any, None]:
        return SnapshotLoad(harness, options.keys, options.rounds, options.rate, not options.lenient).run()

    deadline = 600 + options.keys / 1000
    return run_scenario("snapshot-load", scenario, raft=settings(), seed=options.seed, deadline=deadline, keys=Store())


if __name__ == "__main__":
    sys.exit(main())
