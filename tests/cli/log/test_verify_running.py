"""``zconsensus log verify`` on the directory of a node that appends, purges and replaces its snapshots meanwhile."""

from __future__ import annotations

import contextlib
import io
import json
from collections.abc import Callable
from pathlib import Path
from random import Random
from typing import Any

import pytest

from tests.kits.cli import MEMBERSHIP, CliTestCase, config, flip, open_log, put, records, segments, write
from tests.kits.storage.log_store import result
from tests.kits.storage.snapshots import ignore, save
from zlayer_consensus.cli._log._directory import DataDirectory
from zlayer_consensus.cli._log._verify import verify
from zlayer_consensus.cli._output import Output
from zlayer_consensus.errors import ExitCode
from zlayer_consensus.raft import LogId, SnapshotPoint
from zlayer_consensus.storage import FileStateMachine, InlineExecutor, RealFileSystem
from zlayer_consensus.storage._log.segment import SEGMENT_HEADER


class Node:
    """The open stores of a node, which a test drives step by step."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._log = open_log(directory)
        self._snapshots = FileStateMachine(directory, {}, ignore, executor=InlineExecutor(), part_bytes=400)
        result(self._snapshots.open())
        self._last = self._committed = LogId(1, 1)
        self._saved = 0
        write(self._log, config(1), commit=1)

    def append(self) -> None:
        """Append an entry, and commit the one before it."""
        self._committed, self._last = self._last, LogId(self._last.term, self._last.index + 1)
        write(self._log, put(self._last.index, self._last.term, b"v" * 1500), commit=self._committed.index)

    def overwrite(self) -> None:
        """Replace the uncommitted entry with one of the next term."""
        after = self._committed.index
        self._last = LogId(self._last.term + 1, after + 1)
        write(self._log, put(after + 1, self._last.term), commit=after, after=after)

    def fill_segment(self) -> None:
        """Append entries until the newest segment is sealed."""
        newest = segments(self._directory)[-1]
        while segments(self._directory)[-1] == newest:
            self.append()

    def snapshot(self, *, purge: bool = True) -> None:
        """Take a snapshot, which replaces the oldest, and purge the log up to it."""
        if self._committed.index > self._saved:
            self._saved = self._committed.index
            save(self._snapshots, SnapshotPoint(self._committed, MEMBERSHIP, 0), [b"state" * 200])
            if purge:
                result(self._log.purge(self._committed))

    def close(self) -> None:
        """Close both stores."""
        result(self._log.close())
        result(self._snapshots.close())


class Interleaved(RealFileSystem):
    """Calls ``before(path, offset)`` before each operation. The offset is 0 except for reads."""

    def __init__(self, before: Callable[[str, int], object]) -> None:
        super().__init__()
        self._before = before

    def read(self, path: str, offset: int, size: int) -> bytes:
        self._before(path, offset)
        return super().read(path, offset, size)

    def size(self, path: str) -> int:
        self._before(path, 0)
        return super().size(path)

    def list(self, path: str) -> list[str]:
        self._before(path, 0)
        return super().list(path)


class RunningNodeTests(CliTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.node = Node(self.data)
        self.addCleanup(self.node.close)
        for _ in range(3):
            self.node.fill_segment()
        self.node.snapshot(purge=False)

    def check(self, before: Callable[[str, int], object], expected: ExitCode = ExitCode.OK) -> dict[str, Any]:
        """Verify the directory, check the exit code, and return the verdict.

        The node's lock is not visible, as for a node in another container.
        """
        directory = DataDirectory(str(self.data), files=Interleaved(before), sleep=lambda _seconds: None)
        directory.running = False
        with contextlib.redirect_stdout(io.StringIO()) as shown, contextlib.redirect_stderr(io.StringIO()):
            code = verify(directory, Output(True, False))
        verdict: dict[str, Any] = json.loads(shown.getvalue().splitlines()[-1])
        self.assertEqual(expected, code, verdict)
        return verdict

    def at_each_replay(self, action: Callable[[], object]) -> Callable[[str, int], object]:
        """Return a hook that calls ``action`` whenever the records of the newest segment are about to be read."""
        return lambda path, offset: (path, offset) == (str(segments(self.data)[-1]), SEGMENT_HEADER) and action()

    @pytest.mark.slow
    def test_segment_sealed_during_verify_is_not_reported_as_damaged(self) -> None:
        self.check(self.at_each_replay(self.node.fill_segment))

    def test_snapshot_and_purge_during_verify_are_not_reported_as_damage(self) -> None:
        def move_on() -> None:
            self.node.append()
            self.node.append()
            self.node.snapshot()

        self.check(self.at_each_replay(move_on))

    @pytest.mark.slow
    def test_concurrent_node_activity_is_never_reported_as_damage(self) -> None:
        node = self.node
        for seed in range(40):
            with self.subTest(seed):
                self.check(self.at_random(seed, node.append, node.overwrite, node.fill_segment, node.snapshot))

    def test_damage_is_found_while_the_node_writes(self) -> None:
        path, node = segments(self.data)[1], self.node
        offset = records(path)[1].position
        flip(path, offset + 80)
        busy = self.at_random(1, node.append, node.fill_segment, lambda: node.snapshot(purge=False))
        verdict = self.check(busy, ExitCode.DATA_DAMAGED)
        self.assertEqual((f"wal/{path.name}", offset), (verdict["file"], verdict["offset"]))

    @staticmethod
    def at_random(seed: int, *actions: Callable[[], object]) -> Callable[[str, int], object]:
        """Return a hook that calls one of the actions before about every fifth operation."""
        random = Random(seed)
        return lambda _path, _offset: random.random() < 0.2 and random.choice(actions)()
