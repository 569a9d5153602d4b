"""``make demo``: stores the standard library in a cluster of real processes, kills the leader, and checks the data.

The exit code is 0 if every check succeeded. Otherwise it is 14, after a line with the reason, and the nodes'
directories are kept.
"""

from __future__ import annotations

import os
import signal
import sys
import sysconfig
import time
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any

from twisted.internet.defer import Deferred, FirstError, gatherResults

from ..client import ConsensusClient
from ..config import ConsensusConfig
from ._local_cluster import ClusterFailed, LocalCluster
from ._program import run_with_cluster
from ._progress import AckClock, Progress

_NODES = 3
_WRITERS = 8
_READERS = 8
# Seconds for the whole demo.
_DEADLINE = 300.0
# Seconds for a membership change, including the time in which a learner catches up.
_CHANGE_TIMEOUT = 60.0
# Seconds within which a removed node must stop.
_REMOVAL_TIMEOUT = 20.0


def standard_library(limit: int) -> tuple[dict[str, str], int]:
    """Return every ``.py`` file of the standard library by its path in it, and how many were larger than ``limit``.

    Symbolic links and installed packages are skipped.
    """
    root = sysconfig.get_path("stdlib")
    found, skipped = {}, 0
    for directory, names, files in os.walk(root):
        names[:] = sorted(name for name in names if name not in {"site-packages", "dist-packages", "__pycache__"})
        for name in sorted(files):
            path = os.path.join(directory, name)
            if not name.endswith(".py") or os.path.islink(path):
                continue
            if os.path.getsize(path) > limit:
                skipped += 1
            else:
                found[os.path.relpath(path, root)] = path
    return found, skipped


class Demo:
    """The steps of the demo. Each raises ``ClusterFailed`` if a check fails."""

    _client: ConsensusClient

    def __init__(self, cluster: LocalCluster) -> None:
        self._cluster = cluster
        self._now = time.monotonic
        # Leaves room for the key and the encoding.
        self._files, self._skipped = standard_library(ConsensusConfig().max_proposal_bytes - 4096)
        self._acks = AckClock(self._now)

    async def run(self) -> None:
        """Run all steps."""
        await self._start()
        await self._store()
        added = await self._grow()
        await self._shrink(besides=added)
        await self._read_back()
        await self._compare_digests()

    async def _start(self) -> None:
        with _step(f"Starting {_NODES} nodes"):
            self._cluster.start(_NODES)
            await self._cluster.wait_ready()
            leader = await self._cluster.leader()
        self._client = self._cluster.client()
        for node in self._cluster.nodes.values():
            print(f"  node {node.node_id}: clients at {node.url}, log in {node.log_path}")
        print(f"  node {leader} leads")

    async def _store(self) -> None:
        sizes = sum(map(os.path.getsize, self._files.values()))
        print(f"Storing {len(self._files)} files of the standard library, {sizes / 1e6:.1f} MB, by {_WRITERS} writers")
        if self._skipped:
            print(f"  {self._skipped} files are skipped, since they are larger than a proposal may be")
        progress = Progress("stored", len(self._files), sys.stdout, self._now)
        waiting = iter(self._files.items())
        half = Countdown(len(self._files) // 2)
        self._acks = AckClock(self._now)

        async def write() -> None:
            for key, path in waiting:
                content = _content(path)
                await self._client.put(os.fsencode(key), content)
                self._acks.acknowledged()
                progress.advance(len(content))
                half.count()

        await _all([*(write() for _ in range(_WRITERS)), self._fail_over(half, progress)])
        print("  all acknowledged")

    async def _fail_over(self, half: Countdown, progress: Progress) -> None:
        await half.reached
        leader = await self._cluster.leader()
        self._acks.longest_gap = 0.0
        self._cluster.kill(leader, signal.SIGKILL)
        progress.note(f"killed node {leader}, the leader, with SIGKILL")
        successor = await self._cluster.leader(besides=leader)
        progress.note(f"node {successor} leads")
        killed = self._acks.last
        while self._acks.last == killed:
            await self._cluster.sleep(0.05)
        progress.note(f"writes paused for {self._acks.longest_gap:.2f} s")
        self._cluster.restart(leader)
        await self._cluster.wait_ready([leader])
        progress.note(f"node {leader} is back, with its old data")

    async def _grow(self) -> int:
        with _step("Adding a fourth node as learner, and promoting it"):
            node = self._cluster.add_node()
            await self._cluster.wait_live([node.node_id])
            await self._client.add_member(
                node.node_id, node.peer_address, node.client_address, wait=True, timeout=_CHANGE_TIMEOUT
            )
            await self._client.promote_member(node.node_id, timeout=_CHANGE_TIMEOUT)
        await self._show_voters()
        return node.node_id

    async def _show_voters(self) -> None:
        members = (await self._client.members()).members
        print(f"  voters are now {[each.id for each in members if each.role == 'voter']}")

    async def _shrink(self, besides: int) -> None:
        leader = await self._cluster.leader()
        removed = next(each for each in self._cluster.nodes if each not in (leader, besides))
        with _step(f"Removing node {removed}"):
            await self._client.remove_member(removed, timeout=_CHANGE_TIMEOUT)
        await self._show_voters()
        node = self._cluster.nodes[removed]
        deadline = self._now() + _REMOVAL_TIMEOUT
        while node.running and self._now() < deadline:
            await self._cluster.sleep(0.1)
        if node.running or node.process is None or node.process.returncode != 8:
            raise ClusterFailed(f"node {removed} was removed, but did not end with exit code 8: {node.last_log_line()}")
        print(f"  it ended by itself, with exit code 8: {node.last_log_line().partition('] ')[2]}")

    def _remaining(self) -> list[int]:
        return [node.node_id for node in self._cluster.nodes.values() if node.running]

    async def _read_back(self) -> None:
        remaining = self._remaining()
        print(f"Reading every key back, linearizably, from each of the nodes {', '.join(map(str, remaining))}")
        for node_id in remaining:
            progress = Progress(f"node {node_id}: read", len(self._files), sys.stdout, self._now)
            waiting = iter(self._files.items())

            await _all([self._read(node_id, waiting, progress) for _ in range(_READERS)])
        print("  every file is there, is what was stored, and was written once")

    async def _read(self, node_id: int, waiting: Iterator[tuple[str, str]], progress: Progress) -> None:
        client = self._client.at(self._cluster.nodes[node_id].client_address)
        for key, path in waiting:
            found = await client.get(os.fsencode(key))
            if found is None or found.value != _content(path):
                raise ClusterFailed(f"node {node_id} has another content for {key}")
            if found.version != 1:
                raise ClusterFailed(f"at node {node_id}, {key} was written {found.version} times")
            progress.advance(len(found.value))

    async def _compare_digests(self) -> None:
        """Compare the digests of the nodes' states at the same index."""
        deadline = self._now() + 30
        while True:
            digests = {}
            for node_id in self._remaining():
                status = await self._cluster.status(node_id)
                digests[node_id] = (status["last_applied"], status["store"]["digest"])
            if len({index for index, _ in digests.values()}) == 1:
                break
            if self._now() > deadline:
                raise ClusterFailed(f"the nodes did not reach the same index: {digests}")
            await self._cluster.sleep(0.2)
        if len(set(digests.values())) != 1:
            raise ClusterFailed(f"the nodes' contents differ: {digests}")
        index, value = next(iter(digests.values()))
        print(f"All nodes have the same digest at index {index}: {value}")


class Countdown:
    """A Deferred, ``reached``, that fires after a number of counts."""

    def __init__(self, number: int) -> None:
        self.reached: Deferred[None] = Deferred()
        self._left = number

    def count(self) -> None:
        """Count one."""
        self._left -= 1
        if self._left == 0:
            self.reached.callback(None)


@contextmanager
def _step(title: str) -> Iterator[None]:
    print(title, "...", flush=True)
    started = time.monotonic()
    yield
    print(f"  done in {time.monotonic() - started:.1f} s")


def _content(path: str) -> bytes:
    with open(path, "rb") as file:
        return file.read()


async def _all(coroutines: list[Any]) -> None:
    """Wait for all coroutines. The first failure cancels the others, and is raised."""
    running = [Deferred.fromCoroutine(each) for each in coroutines]
    try:
        await gatherResults(running, consumeErrors=True)
    except FirstError as first:
        for each in running:
            each.cancel()
        first.subFailure.raiseException()


async def _run(cluster: LocalCluster, reactor: Any) -> None:
    started = time.monotonic()
    await Demo(cluster).run()
    cluster.stop()
    print(f"Stopped the nodes. Nothing was lost; it took {time.monotonic() - started:.0f} s.", flush=True)


def main() -> int:
    """Run the demo, and return the exit code."""
    return run_with_cluster("demo", _run, deadline=_DEADLINE)


if __name__ == "__main__":
    sys.exit(main())
