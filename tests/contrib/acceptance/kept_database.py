"""
The database that an orderly stop leaves meets power cuts and a full disk, under load and with default settings.

The power is cut before each sync of the stop, after the stop, and during and after the next start. A node has to resume
from its files or rebuild them, and then has to equal a model. This needs the permission to mount file systems.

``python -m tests.contrib.acceptance.kept_database --seed 1``
"""

from __future__ import annotations

import argparse
import signal
import sys
from functools import partial
from pathlib import Path

from tests.acceptance._harness import WAIT_TIMEOUT, Harness, run_scenario
from tests.acceptance._loop_disks import LoopDisks, fill
from tests.kits.real_nodes.forked_cluster import ForkedCluster
from tests.kits.system import ClusterFailed
from zlayer_consensus.errors import ExitCode

from ._tracked import TrackerScenario

__all__ = ["KeptDatabase", "main"]

_DISK_BYTES = 1 << 30
_BALLAST = ".ballast"
_CRAMPED = 2
"""The node whose disk is filled."""
_EITHER = ("resumes", "rebuilds")
_SYNCS_OF_A_STOP = {
    "the database": ["rebuilds"],
    "its write-ahead log": ["rebuilds"],
    "their directory": ["rebuilds"],
    "the note": ["rebuilds"],
    "the note's directory": _EITHER,
}
"""In their order, each with how a node may start if its power was cut just before that sync."""


class KeptDatabase(TrackerScenario):
    """The scenario."""

    def __init__(self, harness: Harness) -> None:
        super().__init__(harness, writes=20)

    async def run(self) -> None:
        """Run it.

        :raises ClusterFailed: if a guarantee is violated.
        """
        harness = self._harness
        self._cluster.prepare(3)
        try:
            self._disks = LoopDisks({each: str(self._data(each)) for each in self._cluster.nodes}, _DISK_BYTES)
        except PermissionError as error:
            harness.report(f"NOT TESTED: {error}")
            return

        try:
            harness.restart(self._cluster.nodes)
            await self._cluster.wait_ready(timeout=WAIT_TIMEOUT)
            async with self._connected():
                await self._harm()
        finally:
            harness.kill(harness.running)
            self._disks.unmount()
        self._check_logs(besides=[_CRAMPED])

    async def _harm(self) -> None:
        await self._step("a power cut after a stop of all nodes", self._cut_after_stop)
        await self._step("a power cut of all nodes, which had resumed", self._cut_while_running)
        for count, (what, allowed) in enumerate(_SYNCS_OF_A_STOP.items(), 1):
            await self._step(f"a power cut before the sync of {what}", partial(self._cut_in_stop, count, *allowed))
        await self._step("a power cut during a start", self._cut_in_start)
        await self._step("a stop on a full disk", self._fill_in_stop)
        await self._step("a start on a full disk", self._fill_before_start)

    def _any(self) -> int:
        return self._harness.random.choice(self._harness.running)

    def _set_trap(self, node_id: int, trap: str) -> None:
        Path(self._cluster.nodes[node_id].directory, "trap").write_text(trap)

    async def _cut_at_trap(self, node_id: int) -> None:
        if await self._harness.wait_for_exit(node_id) != -signal.SIGKILL:
            raise ClusterFailed(f"node {node_id} has missed its trap: {self._cluster.nodes[node_id].last_log_line()}")
        self._disks.cut_power(node_id)

    async def _cut_after_stop(self) -> None:
        nodes = self._harness.running
        await self._harness.stop(nodes)
        for node_id in nodes:
            self._disks.cut_power(node_id)
        await self._start_again(nodes, "resumes")

    async def _cut_while_running(self) -> None:
        nodes = self._harness.running
        self._harness.kill(nodes)
        for node_id in nodes:
            self._disks.cut_power(node_id)
        await self._start_again(nodes, "rebuilds")

    async def _cut_in_stop(self, count: int, *allowed: str) -> None:
        node_id = self._any()
        self._set_trap(node_id, f"kill {count}")
        self._cluster.kill(node_id, signal.SIGTERM)
        await self._cut_at_trap(node_id)
        await self._start_again([node_id], *allowed)

    async def _cut_in_start(self) -> None:
        """The note is deleted, but not yet durably. It may come back, since nothing has opened the database."""
        node_id = self._any()
        await self._harness.stop([node_id])
        self._set_trap(node_id, "kill 1")
        self._harness.restart([node_id])
        await self._cut_at_trap(node_id)
        await self._start_again([node_id], *_EITHER)

    async def _fill_in_stop(self) -> None:
        """The note finds no room. The stop still has to be orderly."""
        self._set_trap(_CRAMPED, "fill 1")
        await self._harness.stop([_CRAMPED])
        (self._data(_CRAMPED) / _BALLAST).unlink()
        await self._start_again([_CRAMPED], "rebuilds")

    async def _fill_before_start(self) -> None:
        """The node resumes. It may then refuse further entries in time, or stop because it cannot apply one."""
        harness = self._harness
        node = self._cluster.nodes[_CRAMPED]
        await harness.stop([_CRAMPED])
        ballast = self._data(_CRAMPED) / _BALLAST
        fill(ballast)

        starts = self._starts(_CRAMPED)
        harness.restart([_CRAMPED])
        harness.expect_exit(_CRAMPED)
        await self._check_start(_CRAMPED, len(starts), "resumes")
        await self._progress()

        if node.running:
            harness.kill([_CRAMPED])
        if await harness.wait_for_exit(_CRAMPED) not in (-signal.SIGKILL, ExitCode.DISK_FAILED):
            raise ClusterFailed(f"node {_CRAMPED} has exited on its full disk: {node.last_log_line()}")
        ballast.unlink()
        await self._start_again([_CRAMPED], "rebuilds")


def main() -> int:
    """Run the scenario."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--seed", type=int, default=1)
    return run_scenario(
        "kept-database",
        lambda harness: KeptDatabase(harness).run(),
        raft={},
        storage={},
        seed=parser.parse_args().seed,
        application=f"{__package__}._dying_tracker:Tracker",
        deadline=10 * WAIT_TIMEOUT,
        make_cluster=ForkedCluster,
    )


if __name__ == "__main__":
    sys.exit(main())
