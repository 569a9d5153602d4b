"""Whole nodes on real files, with a reactor and threads: a sync that fails, and one that takes its time."""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
import threading

from twisted.internet import reactor
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase
from zope.interface import implementer

from tests.kits.kills import chain, make_node
from zlayer_consensus.errors import NodeStopped, OutcomeUnknown, StorageFailed
from zlayer_consensus.storage import IFile, RealFileSystem


class FailingSync(RealFileSystem):
    """The real file system, of whose syncs one fails: the one that makes ``left`` 0."""

    left = 0

    def create(self, path: str) -> IFile:
        return FailingFile(self, super().create(path))

    def open(self, path: str) -> IFile:
        return FailingFile(self, super().open(path))


@implementer(IFile)
class FailingFile:
    def __init__(self, files: FailingSync, file: IFile) -> None:
        self.path = file.path
        self.write, self.zero, self.resize, self.close = file.write, file.zero, file.resize, file.close
        self._files = files
        self._file = file

    def sync(self) -> None:
        self._files.left -= 1
        if self._files.left == 0:
            raise StorageFailed("sync", self.path, os.strerror(errno.EIO))
        self._file.sync()


class FailingNodeTests(TestCase):
    timeout = 120

    async def test_a_node_whose_sync_fails_stops_and_has_lost_nothing(self) -> None:
        """S-12: on real files, with a reactor, threads and groups of writes; whichever sync it is that fails."""
        place = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, place)
        for fails in (1, 2, 3, 4, 5, 20, 60):
            directory = f"{place}/{fails}"
            acknowledged = await self.until_it_fails(directory, fails)
            node = make_node(directory, reactor)
            self.addCleanup(node.shutdown)
            await node.start()
            state = await node.read_state(lambda state: dict(state), 60.0)
            count = state.get("count", 0)
            expected: dict[str, object] = {}
            for number in range(1, count + 1):
                chain(expected, f"command {number}")
            self.assertEqual(expected, state)
            self.assertGreaterEqual(count, acknowledged)
            self.assertEqual(count + 1, await node.propose("one more"))
            await node.shutdown()

    async def until_it_fails(self, directory: str, fails: int) -> int:
        """Proposes until the node has stopped; returns how many commands were acknowledged."""
        files = FailingSync()
        node = make_node(directory, reactor, files)
        self.addCleanup(node.shutdown)
        stopped = node.when_stopped()
        await node.start()
        await node.bootstrap()
        await node.ensure_linearizable(60.0)
        files.left = fails
        acknowledged, ended = 0, False
        while not ended:
            group = node.propose_many([f"command {acknowledged + each}" for each in (1, 2, 3)])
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
        self.flushLoggedErrors()
        return acknowledged


class SlowSync(RealFileSystem):
    """The real file system, whose syncs wait until they may go on."""

    def __init__(self) -> None:
        super().__init__()
        self.gate = threading.Event()
        self.gate.set()
        self.held: list[str] = []
        """The files whose syncs wait."""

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

    async def test_the_loop_goes_on_while_a_sync_takes_its_time(self) -> None:
        """S-21: the disk stalls, and a thread with it; what the node does on its loop, reads for example, goes on."""
        place = tempfile.mkdtemp()
        self.addCleanup(shutil.rmtree, place)
        files = SlowSync()
        node = make_node(f"{place}/node", reactor, files)
        self.addCleanup(node.shutdown)
        self.addCleanup(files.gate.set)
        await node.start()
        await node.bootstrap()
        await node.ensure_linearizable(60.0)
        files.gate.clear()
        waiting = node.propose("while it stalls", timeout=60.0)
        while not files.held:
            await deferLater(reactor, 0.001)
        for _ in range(20):
            await deferLater(reactor, 0.01)
            self.assertFalse(waiting.called)
            state = await node.read_state(lambda state: dict(state), 60.0)
            self.assertEqual({}, state)
        files.gate.set()
        await waiting
