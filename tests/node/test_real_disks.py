"""Nodes on real files, with a reactor and threads, whose syncs fail or are slow."""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
import threading

import pytest
from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase
from zope.interface import implementer

from tests.kits.simulated_nodes.node_cluster import propose_all
from tests.kits.storage.kills import chain, make_node
from zlayer_consensus.errors import NodeStopped, OutcomeUnknown, StorageFailed
from zlayer_consensus.storage import IFile, RealFileSystem


class FailingSync(RealFileSystem):
    """The real file system, except that the sync that decrements ``left`` to 0 fails."""

    def __init__(self) -> None:
        super().__init__()
        self.left = 0
        self.unclosed: set[FailingFile] = set()

    def create(self, path: str) -> IFile:
        return FailingFile(self, super().create(path))

    def open(self, path: str) -> IFile:
        return FailingFile(self, super().open(path))


@implementer(IFile)
class FailingFile:
    def __init__(self, files: FailingSync, file: IFile) -> None:
        self.path = file.path
        self.write, self.zero, self.resize = file.write, file.zero, file.resize
        self._files = files
        self._file = file
        files.unclosed.add(self)

    def close(self) -> None:
        self._files.unclosed.discard(self)
        self._file.close()

    def sync(self) -> None:
        self._files.left -= 1
        if self._files.left == 0:
            raise StorageFailed("sync", self.path, os.strerror(errno.EIO))
        self._file.sync()


class FailedSyncTests(TestCase):
    timeout = 120

    @pytest.mark.slow
    async def test_failed_sync_stops_node_and_loses_no_acknowledged_write(self) -> None:
        """Whichever sync fails, a restart on the same files recovers every acknowledged command (S-12)."""
        root = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, root)
        for fails in (1, 2, 3, 4, 5, 20, 60):
            directory = f"{root}/{fails}"
            acknowledged = await self.propose_until_failure(directory, fails)
            node = make_node(directory, reactor)
            self.addCleanup(node.shutdown)
            await node.start()
            state = await node.read_state(lambda state: dict(state), timeout=60.0)
            count = state.get("count", 0)
            expected: dict[str, object] = {}
            for number in range(1, count + 1):
                chain(expected, f"command {number}")
            self.assertEqual(expected, state)
            self.assertGreaterEqual(count, acknowledged)
            self.assertEqual(count + 1, await node.propose("one more"))
            await node.shutdown()

    async def propose_until_failure(self, directory: str, fails: int) -> int:
        """Propose until the node has stopped, and return how many commands were acknowledged."""
        files = FailingSync()
        node = make_node(directory, reactor, files)
        self.addCleanup(node.shutdown)
        stopped = node.when_stopped()
        await node.start()
        await node.bootstrap()
        await node.ensure_linearizable(timeout=60.0)
        files.left = fails
        acknowledged, ended = 0, False
        while not ended:
            group = propose_all(node, [f"command {acknowledged + each}" for each in (1, 2, 3)])
            for outcome in await group:
                if isinstance(outcome, Exception):
                    self.assertIsInstance(outcome, (NodeStopped, OutcomeUnknown))
                    ended = True
                else:
                    acknowledged += 1
                    self.assertEqual((acknowledged, False), (outcome, ended))
        cause = await stopped
        assert isinstance(cause, StorageFailed)
        self.assertEqual("sync", cause.operation)
        self.assertEqual([each.path for each in files.unclosed], [], "a program that restarts its node would leak them")
        self.flushLoggedErrors()
        return acknowledged


class SlowSync(RealFileSystem):
    """The real file system, except that syncs block until ``gate`` is set."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = threading.Event()
        self.gate.set()
        self.held: list[str] = []
        """The files whose syncs are blocked."""

    def create(self, path: str) -> IFile:
        return self._gated(super().create(path))

    def open(self, path: str) -> IFile:
        return self._gated(super().open(path))

    def _gated(self, file: IFile) -> IFile:
        sync = file.sync

        def held() -> None:
            self.held.append(file.path)
            self.gate.wait()
            self.held.remove(file.path)
            sync()

        file.sync = held  # type: ignore[method-assign]
        return file


class SlowDiskTests(TestCase):
    timeout = 120

    async def test_reads_are_served_while_a_sync_blocks(self) -> None:
        """A stalled disk blocks only a worker thread, not the event loop (S-21)."""
        root = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, root)
        files = SlowSync()
        node = make_node(f"{root}/node", reactor, files)
        self.addCleanup(node.shutdown)
        self.addCleanup(files.gate.set)
        await node.start()
        await node.bootstrap()
        await node.ensure_linearizable(timeout=60.0)
        files.gate.clear()
        waiting = node.propose("while it stalls", timeout=60.0)
        while not files.held:
            await deferLater(reactor, 0.001)
        for _ in range(20):
            await deferLater(reactor, 0.01)
            self.assertFalse(waiting.called)
            state = await node.read_state(lambda state: dict(state), timeout=60.0)
            self.assertEqual({}, state)
        files.gate.set()
        await waiting
