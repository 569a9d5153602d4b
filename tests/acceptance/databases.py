"""
Databases with checkpoints survive kills, power cuts and a full disk under load, and equal a model.

Clients repeat calls in their sessions, timers fire, and members fall behind far enough to install snapshots.

``python -m tests.acceptance.databases sqlite --kills 200 --power-cuts 50``, and the same with ``lmdb``, which runs the
manual's ``lmdb_store.py``. With ``planted``, the machine has a fault, and the run passes if the model shows that. The
power cuts and the full disk need the permission to mount file systems.
"""

from __future__ import annotations

import argparse
import re
import signal
import sys
from collections import Counter
from collections.abc import Coroutine
from pathlib import Path
from typing import Any

from tests.kits.real_nodes.forked_cluster import ForkedCluster
from tests.kits.system import ClusterFailed
from zlayer_consensus.errors import ExitCode

from . import _dying_journals
from ._dying_journals import BALLAST, PLACES, TRAP
from ._harness import SHORT_TIMEOUTS, WAIT_TIMEOUT, Harness, run_concurrently, run_scenario
from ._journal_model import JournalModel, WrongJournal
from ._loop_disks import LoopDisks

__all__ = ["RAFT", "Databases", "main"]

RAFT = {
    **SHORT_TIMEOUTS,
    "snapshot_logs_since_last": 300,
    "max_in_snapshot_log_to_keep": 0,
    "digest_interval": 1,
    "low_space_bytes": 1 << 20,
}
_DISK_BYTES = 300 << 20
_EVENTS = re.compile(r"resumes from its checkpoint|rebuilds its state, because [^:\n]*|installed the leader's snapshot")


class Databases:
    """Ends processes in many ways, while clients write.

    :param kills: how many processes are killed, at least, besides those whose power is cut.
    :param power_cuts: how many lose their power. With 0, the nodes need no file systems of their own.
    """

    def __init__(self, harness: Harness, kills: int, power_cuts: int) -> None:
        self._harness = harness
        self._random = harness.random
        self._model = JournalModel(harness)
        self._wanted = Counter({"kills": kills, "power cuts": power_cuts})
        self._done = Counter[str]()
        self._disks: LoopDisks | None = None

    async def run(self) -> None:
        """Run the scenario."""
        harness = self._harness
        harness.cluster.prepare(3)
        if self._wanted["power cuts"]:
            self._mount_disks()
        try:
            harness.restart(harness.cluster.nodes)
            await harness.cluster.wait_ready(timeout=WAIT_TIMEOUT)
            await run_concurrently([self._model.write(), self._harm()])
            alarms = await self._model.check_all()
        finally:
            harness.kill(harness.running)
            if self._disks is not None:
                self._disks.unmount()

        model = self._model
        harness.report(f"{len(model.numbers)} writes, {model.repetitions} repetitions, {alarms} timers")
        harness.report(str(dict(self._done)))
        self._check_events()

    def _mount_disks(self) -> None:
        try:
            self._disks = LoopDisks({each: str(self._data(each)) for each in self._harness.cluster.nodes}, _DISK_BYTES)
        except PermissionError as error:
            self._harness.report(f"NOT TESTED: power cuts, and a full disk: {error}")
            del self._wanted["power cuts"]

    def _data(self, node_id: int) -> Path:
        return Path(self._harness.cluster.nodes[node_id].directory, "data")

    async def _harm(self) -> None:
        harness = self._harness
        await self._model.progress(200)
        await self._fall_behind()
        while self._wanted - self._done:
            [fault] = self._random.choices(
                [self._kill_one, self._kill_all, self._stop, self._trap, self._fall_behind], [8, 4, 2, 4, 1]
            )
            await self._model.progress(5)
            await harness.sleep(self._random.uniform(0, 1.5))
            await fault()
            await harness.cluster.wait_live(harness.running, WAIT_TIMEOUT)
            await self._model.check(self._any())

        harness.check_logs()
        if self._disks is not None:
            await self._fill_disk()
        self._model.is_over = True

    # Faults. After each, all nodes have been started again.

    def _any(self) -> int:
        return self._random.choice(self._harness.running)

    def _end(self, nodes: list[int]) -> None:
        """Kill nodes, unless they have ended, and perhaps cut their power."""
        self._harness.kill([each for each in nodes if each in self._harness.running])
        for node_id in nodes:
            missing = self._wanted - self._done
            share = missing["power cuts"] / max(1, missing.total())
            if self._disks is not None and self._random.random() < share:
                self._disks.cut_power(node_id)
                self._done["power cuts"] += 1
            else:
                self._done["kills"] += 1

    async def _kill_one(self) -> None:
        nodes = [self._any()]
        self._end(nodes)
        self._harness.restart(nodes)

    async def _kill_all(self) -> None:
        nodes = self._harness.running
        self._end(nodes)
        self._harness.restart(nodes)

    async def _stop(self) -> None:
        """Stop a node cleanly, or kill it while it does that."""
        harness = self._harness
        node_id = self._any()
        if self._random.random() < 0.5:
            await harness.stop([node_id])
            self._done["stops"] += 1
        else:
            harness.expect_exit(node_id)
            harness.cluster.kill(node_id, signal.SIGTERM)
            await harness.sleep(self._random.uniform(0, 0.1))
            self._end([node_id])
        harness.restart([node_id])

    async def _trap(self) -> None:
        node_id = self._any()
        self._end([node_id])
        await self._start_with_trap(node_id, self._random.choice(PLACES))

    async def _fall_behind(self) -> None:
        """Keep a node down until it needs a snapshot. It may die while it installs that."""
        harness = self._harness
        node_id = self._any()
        self._end([node_id])
        await self._model.progress(20)
        for other in harness.running:
            await harness.http.post(other, "/v1/snapshot", {}, WAIT_TIMEOUT)
        if self._random.random() < 0.5:
            await self._start_with_trap(node_id, "in restore")
        else:
            harness.restart([node_id])
        await harness.cluster.wait_ready([node_id], WAIT_TIMEOUT)

    async def _start_with_trap(self, node_id: int, place: str) -> None:
        """Start a node that kills itself at a place in its machine, or else is killed; then start it again."""
        harness = self._harness
        node = harness.cluster.nodes[node_id]
        trap = Path(node.directory, TRAP)
        trap.write_text(place)
        harness.restart([node_id])
        harness.expect_exit(node_id)
        for _ in range(60):
            await harness.sleep(0.05)
            if not node.running:
                if await harness.wait_for_exit(node_id) != -signal.SIGKILL:
                    raise ClusterFailed(f"node {node_id} has exited: {node.last_log_line()}")
                self._done[f"died {place}"] += 1
                break

        self._end([node_id])
        trap.unlink()
        harness.restart([node_id])

    async def _fill_disk(self) -> None:
        """Let the leader's database meet a full disk. The node has to start again once there is space."""
        harness = self._harness
        await harness.cluster.wait_ready(timeout=WAIT_TIMEOUT)
        node_id = await harness.leader()
        node = harness.cluster.nodes[node_id]
        ballast = Path(node.directory, BALLAST)
        harness.expect_exit(node_id)
        ballast.touch()

        await harness.until(lambda: not node.running, f"node {node_id} to fail on its full disk")
        code = await harness.wait_for_exit(node_id)
        harness.report(f"on a full disk, node {node_id} exits with {code}: {node.last_log_line()}")
        if code != ExitCode.DISK_FAILED:
            raise ClusterFailed(f"a full disk has led to the exit code {code}")

        ballast.unlink()
        harness.restart([node_id])
        await harness.cluster.wait_ready([node_id], WAIT_TIMEOUT)

    def _check_events(self) -> None:
        """Check that the run has tested what it is for, and that the members have never differed."""
        events = Counter[str]()
        for node in self._harness.cluster.nodes.values():
            text = Path(node.log_path).read_text("utf-8", "replace")
            events.update(_EVENTS.findall(text))
            if "differs from" in text:
                raise ClusterFailed(f"{node.log_path}: the members have differed")

        self._harness.report(str(dict(events)))
        for event in ("resumes from its checkpoint", "installed the leader's snapshot"):
            if not events[event]:
                raise ClusterFailed(f"no node has logged: {event}")


async def find_planted_fault(harness: Harness, kills: int) -> None:
    """Fail unless the model shows that the machine applies commands twice."""
    try:
        await Databases(harness, kills, 0).run()
    except WrongJournal as error:
        harness.report(f"the planted fault was found: {error}")
    else:
        raise ClusterFailed("the planted fault was not found")


def main() -> int:
    """Run the scenario at full length."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("machine", choices=["sqlite", "lmdb", "planted"])
    parser.add_argument("--kills", type=int, default=200)
    parser.add_argument("--power-cuts", type=int, default=50)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    is_planted = options.machine == "planted"

    def scenario(harness: Harness) -> Coroutine[Any, Any, None]:
        if is_planted:
            return find_planted_fault(harness, options.kills)
        return Databases(harness, options.kills, options.power_cuts).run()

    return run_scenario(
        f"databases-{options.machine}",
        scenario,
        raft={**RAFT, "digest_interval": 0} if is_planted else RAFT,  # or the members would notice it first
        seed=options.seed,
        deadline=600 + 20 * (options.kills + options.power_cuts),
        application=f"{_dying_journals.__name__}:{options.machine}",
        make_cluster=ForkedCluster,
    )


if __name__ == "__main__":
    sys.exit(main())
