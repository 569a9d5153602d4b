"""What the scenarios with a large state share: a steady load, in which no call may fail, and an operator's commands."""

from __future__ import annotations

import os
import subprocess
import sys
import time
from collections import Counter
from collections.abc import AsyncIterator, Iterator
from contextlib import asynccontextmanager, contextmanager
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

from ._harness import Harness

__all__ = ["TIMEOUT", "UnderLoad"]

TIMEOUT = 1800.0
_WRITES_PER_SECOND = 100


class UnderLoad:
    """A scenario with a client that writes at a steady rate.

    :param application: as the client needs it.
    """

    def __init__(self, harness: Harness, application: Any) -> None:
        self._harness, self._cluster = harness, harness.cluster
        self._application = application
        self._calls: list[Deferred[Any]] = []
        self._failures = Counter[str]()
        self._slowest = self._slowest_in_step = 0.0

    def _write(self) -> Deferred[Any]:
        """Propose one command of the load."""
        raise NotImplementedError

    @asynccontextmanager
    async def _connected(self) -> AsyncIterator[None]:
        self._client = ApplicationClient(self._harness.reactor, self._application, self._addresses)
        try:
            yield
        finally:
            await self._client.close()

    @asynccontextmanager
    async def _load(self) -> AsyncIterator[None]:
        """Write during the block, and then wait for all results.

        :raises ClusterFailed: if a call has failed.
        """
        load = LoopingCall.withCount(self._write_some)
        _ = load.start(1 / _WRITES_PER_SECOND)
        try:
            yield
        finally:
            load.stop()
        await DeferredList(self._calls)
        self._harness.report(f"{len(self._calls):,} writes; the slowest took {self._slowest:.1f} s")
        if self._failures:
            raise ClusterFailed(f"calls have failed: {dict(self._failures)}")

    def _write_some(self, count: int) -> None:
        def ended(result: object, started: float) -> None:
            seconds = time.monotonic() - started
            self._slowest, self._slowest_in_step = max(self._slowest, seconds), max(self._slowest_in_step, seconds)
            if isinstance(result, Failure):
                self._failures[type(result.value).__name__] += 1

        self._calls += [self._write().addBoth(ended, time.monotonic()) for _ in range(count)]

    @property
    def _addresses(self) -> list[str]:
        return [node.client_address for node in self._cluster.nodes.values()]

    @contextmanager
    def _timed(self, what: str) -> Iterator[None]:
        started, self._slowest_in_step = time.monotonic(), 0.0
        yield
        slowest = f", and its slowest write {self._slowest_in_step:.1f} s" if self._slowest_in_step else ""
        failed = f"; {self._failures.total()} calls have failed so far" if self._failures else ""
        self._harness.report(f"{what} took {time.monotonic() - started:.1f} s{slowest}{failed}")

    async def _command(self, *arguments: str) -> None:
        """Run ``zconsensus``, which has to succeed."""
        command = [sys.executable, "-m", "zlayer_consensus.cli", *arguments]
        environment = {**child_environment(), "ZCONSENSUS_ENDPOINTS": ",".join(self._addresses)}
        done = await deferToThread(subprocess.run, command, env=environment, capture_output=True, text=True)
        if done.returncode:
            raise ClusterFailed(f"{' '.join(arguments)} exited with {done.returncode}: {done.stdout}{done.stderr}")

    async def _deploy(self, old: str, new: str) -> None:
        """Give each member another application, as the manual says.

        :param old, new: the names of the applications in their module.
        """
        self._cluster.application = self._cluster.application.replace(f":{old}", f":{new}")  # for new members
        for node_id, node in self._cluster.nodes.items():
            with self._timed(f"stopping node {node_id}"):
                await self._harness.stop([node_id])
            config = Path(node.directory, "node.toml")
            config.write_text(config.read_text().replace(f":{old}", f":{new}"))
            await self._start(node_id, "the start")
            with self._timed("status --wait"):
                await self._command("status", "--wait")

    async def _start(self, node_id: int, what: str) -> None:
        with self._timed(f"{what} of node {node_id}"):
            self._harness.restart([node_id])
            await self._cluster.wait_ready([node_id], TIMEOUT)

    async def _back_up(self) -> None:
        path = os.path.join(self._cluster.directory, "state.backup")

        def save() -> None:
            with blocking.ApplicationClient(self._application, self._addresses) as client, open(path, "wb") as file:
                client.backup(file.write)

        with self._timed("the backup"):
            await deferToThread(save)
        self._harness.report(f"it has {os.path.getsize(path):,} bytes")
        await self._command("backup", "--verify", path)
        os.remove(path)

    async def _add_member(self) -> None:
        processes = [node.process for node in self._cluster.nodes.values() if node.process]
        if sys.platform == "linux":
            self._harness.report(f"the most memory was {max(memory(each.pid, 'VmHWM') for each in processes):.0f} MB")
        new = self._cluster.add_node()
        await self._cluster.wait_live([new.node_id])
        with self._timed("adding a member"):
            await self._client.add_member(new.node_id, new.peer_address)
