"""
A database of gigabytes goes through a deploy, a backup and a member's absence, under load and with default settings.

No call may fail, and no snapshot may be transferred. In the end, a fourth member is added. The times that the run
reports are those of docs/concepts/size.rst. It takes 25 times the size of the database on the disk.

``python -m tests.acceptance.large_database --gigabytes 2``
"""

from __future__ import annotations

import argparse
import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.task import LoopingCall
from twisted.internet.threads import deferToThread
from twisted.python.failure import Failure

from benchmarks._measure import memory
from tests.kits.system import ClusterFailed, child_environment
from zlayer_consensus import blocking
from zlayer_consensus.client import ApplicationClient

from ._harness import Harness, run_scenario
from ._orders import NewOrders, Orders, write_database

__all__ = ["APPLICATION", "LargeDatabase", "main"]

APPLICATION = f"{Orders.__module__}:{Orders.__name__}"
_WRITES_PER_SECOND = 100
_TIMEOUT = 1800.0


class LargeDatabase:
    """The scenario.

    :param size: that of the database, in bytes.
    :param absence: seconds for which a member is down, at least.
    """

    def __init__(self, harness: Harness, size: float, absence: float = 60.0) -> None:
        self._harness, self._cluster = harness, harness.cluster
        self._size, self._absence = size, absence
        self._calls: list[Deferred[Any]] = []
        self._failures = Counter[str]()
        self._slowest = 0.0

    async def run(self) -> None:
        """Run it.

        :raises ClusterFailed: if a guarantee is violated.
        """
        harness = self._harness
        rows = await self._create()
        self._client = ApplicationClient(harness.reactor, Orders, self._addresses)
        load = LoopingCall.withCount(self._order)
        try:
            _ = load.start(1 / _WRITES_PER_SECOND)
            await self._deploy()
            await self._back_up()
            await self._stay_away()
            load.stop()
            await DeferredList(self._calls)
            harness.report(f"{len(self._calls):,} writes; the slowest took {self._slowest:.1f} s")
            if self._failures:
                raise ClusterFailed(f"calls have failed: {dict(self._failures)}")
            if (last := await self._client.query(Orders.last_id())) != rows + len(self._calls):
                raise ClusterFailed(f"the database has {last:,} rows, and should have {rows + len(self._calls):,}")
            for node in self._cluster.nodes.values():
                if "the leader's snapshot" in Path(node.log_path).read_text(encoding="utf-8"):
                    raise ClusterFailed(f"node {node.node_id} was sent a snapshot")
            await self._add_member()
        finally:
            if load.running:
                load.stop()
            await self._client.close()
        harness.check_logs()

    @property
    def _addresses(self) -> list[str]:
        return [node.client_address for node in self._cluster.nodes.values()]

    @contextmanager
    def _timed(self, what: str) -> Iterator[None]:
        started = time.monotonic()
        yield
        failed = f"; {self._failures.total()} calls have failed so far" if self._failures else ""
        self._harness.report(f"{what} took {time.monotonic() - started:.1f} s{failed}")

    async def _command(self, *arguments: str) -> None:
        """Run ``zconsensus``, which has to succeed."""
        command = [sys.executable, "-m", "zlayer_consensus.cli", *arguments]
        environment = {**child_environment(), "ZCONSENSUS_ENDPOINTS": ",".join(self._addresses)}
        done = await deferToThread(subprocess.run, command, env=environment, capture_output=True, text=True)
        if done.returncode:
            raise ClusterFailed(f"{' '.join(arguments)} exited with {done.returncode}: {done.stdout}{done.stderr}")

    def _order(self, count: int) -> None:
        def ended(_result: None, started: float) -> None:
            self._slowest = max(self._slowest, time.monotonic() - started)

        def failed(failure: Failure) -> None:
            self._failures[type(failure.value).__name__] += 1

        for _ in range(count):
            call = self._client.propose(Orders.order(self._harness.random.randbytes(12).hex().upper()))
            _ = call.addCallback(ended, time.monotonic())
            self._calls.append(call.addErrback(failed))

    async def _create(self) -> int:
        """Start three nodes that are restored from an ordinary file; return its rows."""
        cluster = self._cluster
        cluster.prepare(3)
        file, restored = (os.path.join(cluster.directory, name) for name in ("orders.sqlite", "restored"))
        rows: int = await deferToThread(write_database, file, self._size)
        members = [f"--member={n.node_id}={n.peer_address},{n.client_address}" for n in cluster.nodes.values()]
        with self._timed(f"restoring a file of {os.path.getsize(file):,} bytes"):
            await self._command("restore", file, "--application", APPLICATION, "--out", restored, "--yes", *members)
        os.remove(file)
        for node in cluster.nodes.values():
            os.rename(os.path.join(restored, f"node-{node.node_id}"), os.path.join(node.directory, "data"))
        self._harness.restart(cluster.nodes)
        await cluster.wait_ready(timeout=_TIMEOUT)
        return rows

    async def _deploy(self) -> None:
        """Give each member a release with a migration, as the manual says."""
        for node_id, node in self._cluster.nodes.items():
            with self._timed(f"stopping node {node_id}"):
                await self._harness.stop([node_id])
            config = Path(node.directory, "node.toml")
            config.write_text(config.read_text().replace(f":{Orders.__name__}", f":{NewOrders.__name__}"))
            await self._start(node_id, "the start")
            with self._timed("status --wait"):
                await self._command("status", "--wait")

    async def _start(self, node_id: int, what: str) -> None:
        with self._timed(f"{what} of node {node_id}"):
            self._harness.restart([node_id])
            await self._cluster.wait_ready([node_id], _TIMEOUT)

    async def _back_up(self) -> None:
        path = os.path.join(self._cluster.directory, "state.backup")

        def save() -> None:
            with blocking.ApplicationClient(Orders, self._addresses) as client, open(path, "wb") as file:
                client.backup(file.write)

        with self._timed("the backup"):
            await deferToThread(save)
        await self._command("backup", "--verify", path)
        os.remove(path)

    async def _stay_away(self) -> None:
        """Kill a follower. At the end of its absence, the others take snapshots, and so purge their logs."""
        harness = self._harness
        away = await harness.leader() % 3 + 1
        harness.kill([away])
        await harness.sleep(self._absence)
        others = [self._client.at(self._cluster.nodes[each].client_address) for each in harness.running]
        with self._timed("a snapshot at both other members"):
            await DeferredList([each.snapshot() for each in others], fireOnOneErrback=True, consumeErrors=True)
        await self._start(away, "the recovery")
        await self._command("status", "--wait")

    async def _add_member(self) -> None:
        processes = [node.process for node in self._cluster.nodes.values() if node.process]
        if sys.platform == "linux":
            self._harness.report(f"the most memory was {max(memory(each.pid, 'VmHWM') for each in processes):.0f} MB")
        new = self._cluster.add_node()
        await self._cluster.wait_live([new.node_id])
        with self._timed("adding a member"):
            await self._client.add_member(new.node_id, new.peer_address)


def main() -> int:
    """Run the scenario."""
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--gigabytes", type=float, default=2.0)
    gigabytes = parser.parse_args().gigabytes
    return run_scenario(
        "large-database",
        lambda harness: LargeDatabase(harness, gigabytes * 1e9).run(),
        raft={},
        storage={},
        application=APPLICATION,
        deadline=_TIMEOUT * (1 + gigabytes),
    )


if __name__ == "__main__":
    sys.exit(main())
