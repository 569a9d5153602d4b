"""The file stores survive a crash at every operation, and the crash explorer detects broken stores."""

from __future__ import annotations

import contextlib
import random
from collections.abc import Hashable, Iterator, Sequence
from typing import Any
from unittest import mock

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.storage.crashes import make_log, make_machine_store
from tests.kits.storage.rewriting_log_store import RewritingLogStore
from zlayer_consensus.errors import StorageFailed
from zlayer_consensus.storage import FileLogStore, FileStateMachine, IExecutor
from zlayer_consensus.storage._log.recovery import _Recovery
from zlayer_consensus.testing import SimulatedFileSystem
from zlayer_consensus.testing.crashes import (
    CrashSubject,
    CrashViolation,
    Depth,
    LogStoreCrashContract,
    NodeCrashContract,
    StateMachineStoreCrashContract,
    explore_crashes,
)
from zlayer_consensus.testing.crashes._explore import explore_failures
from zlayer_consensus.testing.crashes._logs import GatedExecutor, LogSubject, log_workload
from zlayer_consensus.testing.crashes._scripts import SCRIPTS, random_script
from zlayer_consensus.testing.crashes._snapshots import (
    SnapshotContent,
    SnapshotSubject,
)
from zlayer_consensus.testing.crashes._survivors import survivors


@pytest.mark.slow
class FileLogCrashTests(LogStoreCrashContract, SynchronousTestCase):
    """The file log store survives a crash at any operation (S-01, S-24, S-26, J-95, J-96, J-97, J-101, H-35)."""

    def make_log(self, files: SimulatedFileSystem, executor: IExecutor) -> FileLogStore:
        return make_log(files, executor)

    @pytest.mark.slow
    def test_log_recovers_its_state_after_long_random_scripts(self) -> None:
        """Term, vote, truncations and purges are intact after every segment has been replaced (J-02, J-63)."""
        subject = LogSubject(self.make_log)
        for seed in range(20):
            files = SimulatedFileSystem()
            *_, expected = log_workload(self.make_log, random_script(seed, 120).steps)(files)
            found = subject.recover(files)
            self.assertTrue(subject.accepts(expected[0], found), f"seed {seed}: {found} instead of {expected[0]}")
            self.assertEqual(found.purged, expected[0].purged)


class TidySnapshotSubject(SnapshotSubject):
    """Also checks that recovery deletes all unfinished snapshots."""

    def recover(self, files: SimulatedFileSystem) -> SnapshotContent | None:
        found = super().recover(files)
        if left := [name for name in files.list("/data/snap") if name.endswith(".tmp")]:
            raise AssertionError(f"recovery has not deleted {left}")
        return found


@pytest.mark.slow
class FileSnapshotCrashTests(StateMachineStoreCrashContract, SynchronousTestCase):
    """The snapshot files survive a crash at any operation (S-15, S-24, J-82, J-87, J-90, J-96, H-66)."""

    def make_machine_store(self, files: SimulatedFileSystem, executor: IExecutor) -> FileStateMachine:
        return make_machine_store(files, executor)

    def subject(self) -> CrashSubject:
        return TidySnapshotSubject(self.make_machine_store)


@pytest.mark.slow
class FileNodeCrashTests(NodeCrashContract, SynchronousTestCase):
    """The log and the snapshots stay consistent with each other across crashes.

    A leader's snapshot may arrive twice, directly after another, or in conflict with the log. The term and the vote
    never go back (S-17, S-24, J-81, J-82, J-84, J-85, J-87, J-88, J-91, H-66).
    """

    def make_log(self, files: SimulatedFileSystem, executor: IExecutor) -> FileLogStore:
        return make_log(files, executor)

    def make_machine_store(self, files: SimulatedFileSystem, executor: IExecutor) -> FileStateMachine:
        return make_machine_store(files, executor)


@pytest.mark.slow
class RewritingLogCrashTests(LogStoreCrashContract, SynchronousTestCase):
    """The crash contract can also be met by a store with a different design."""

    depth = Depth(exhaustive=2, samples=1, subsets=1, further=1)

    def make_log(self, files: SimulatedFileSystem, executor: IExecutor) -> RewritingLogStore:
        return RewritingLogStore(files, executor)


class ForgetfulFileSystem(SimulatedFileSystem):
    """A file system that silently skips the sync of one directory."""

    forgets = ""

    def sync_dir(self, path: str) -> None:
        if self.forgets != f"sync_dir {path}":
            super().sync_dir(path)

    def crash(self, keep: Any = "none", process_only: bool = False) -> ForgetfulFileSystem:
        other = ForgetfulFileSystem(self.capacity)
        other.forgets = self.forgets
        plain = super().crash(keep, process_only)
        other._root, other.torn_files, other.changes = plain._root, plain.torn_files, plain.changes
        return other


class CrashExplorerDetectionTests(SynchronousTestCase):
    """Each store omits one step that durability needs, which the crash explorer must detect."""

    def explore_rewriting(self, without: str, script: str = "conflict") -> str:
        def make(files: SimulatedFileSystem, executor: IExecutor) -> RewritingLogStore:
            return RewritingLogStore(files, executor, without)

        workload = log_workload(make, SCRIPTS[script]().steps)
        error: CrashViolation = self.assertRaises(CrashViolation, explore_crashes, LogSubject(make), workload)
        return str(error)

    def test_explorer_detects_a_missing_file_sync(self) -> None:
        self.assertIn("recovery failed", self.explore_rewriting("sync"))

    def test_explorer_detects_a_missing_directory_sync(self) -> None:
        self.assertIn("the recovered state is not an expected one", self.explore_rewriting("sync_dir"))

    def test_explorer_detects_a_file_overwritten_in_place(self) -> None:
        self.assertIn("recovery failed", self.explore_rewriting("replace"))

    def test_explorer_detects_truncated_entries_that_come_back(self) -> None:
        self.assertIn("the recovered state is not an expected one", self.explore_rewriting("truncate"))

    def test_explorer_detects_a_write_acknowledged_too_early(self) -> None:
        self.assertIn("the recovered state is not an expected one", self.explore_rewriting("wait", "groups"))

    def explore_log(self, script: str, forgets: str = "") -> str:
        files = ForgetfulFileSystem()
        log = make_log(files, GatedExecutor())
        self.successResultOf(log.open())
        self.successResultOf(log.close())
        files.forgets = forgets
        workload = log_workload(make_log, SCRIPTS[script]().steps)
        error: CrashViolation = self.assertRaises(
            CrashViolation, explore_crashes, LogSubject(make_log), workload, files=files
        )
        return str(error)

    def test_explorer_detects_a_log_that_does_not_sync_the_directory_of_a_new_segment(self) -> None:
        """A new segment can disappear in a crash if its directory is not synced (J-96)."""
        self.assertIn("recovery failed", self.explore_log("rotate", "sync_dir /data/wal"))

    def test_explorer_detects_recovery_that_trusts_the_page_cache(self) -> None:
        """Recovery must rewrite what it finds, because a killed process leaves pages that are not yet on the disk."""
        with mock.patch.object(_Recovery, "_rewrite", lambda *_: None):
            self.assertIn("only the process dies; then", self.explore_log("append"))

    def test_explorer_detects_recovery_that_is_not_crash_safe(self) -> None:
        """The broken recovery overwrites a torn record with garbage before it zeroes it (S-24)."""

        def set_aside(recovery: _Recovery, segment: Any, end: int) -> None:
            data = recovery._file_system.read(segment.path, segment.end, end - segment.end)
            recovery._write(segment.path, segment.end, b"\x01" * len(data))
            recovery._write(segment.path, segment.end, bytes(len(data)))

        with mock.patch.object(_Recovery, "_set_aside", set_aside):
            self.assertIn("then, during recovery, ", self.explore_log("large"))

    def test_explorer_detects_a_store_that_hides_a_failed_sync(self) -> None:
        """The broken store reports a write as durable although its sync has failed (S-12)."""

        class Hiding(RewritingLogStore):
            def _save(self) -> None:
                with contextlib.suppress(StorageFailed):
                    super()._save()

        def make(files: SimulatedFileSystem, executor: IExecutor) -> Hiding:
            return Hiding(files, executor)

        workload = log_workload(make, SCRIPTS["append"]().steps)
        error = self.assertRaises(CrashViolation, explore_failures, LogSubject(make), workload)
        self.assertIn("failed", str(error))


class CrashExplorerTests(SynchronousTestCase):
    """How the crash explorer chooses its crash points and the unsynced changes that survive."""

    def dirty(self) -> SimulatedFileSystem:
        """A disk with 20 sectors and two names that are not synced."""
        files = SimulatedFileSystem()
        file = files.create("/a")
        file.zero(0, 20 * 512)
        file.sync()
        files.sync_dir("/")
        file.write(0, b"\x01" * 20 * 512)
        files.create("/b").write(0, b"b")
        files.rename("/a", "/c")
        return files

    def test_explorer_tries_every_subset_of_a_few_unsynced_sectors(self) -> None:
        """Sectors can reach the disk in any order, so four unsynced sectors give 16 different disks (J-97)."""
        files = SimulatedFileSystem()
        file = files.create("/a")
        file.zero(0, 4 * 512)
        file.sync()
        files.sync_dir("/")
        file.write(0, b"\x01" * 4 * 512)
        kept = [kept for _, kept in survivors(files, Depth(exhaustive=4), random.Random(1))]
        self.assertEqual((16, 16), (len(kept), len(set(kept))))
        self.assertEqual(16, len({files.crash(each).read("/a", 0, 9999)[::512] for each in kept}))

    def test_explorer_samples_every_kind_of_loss_when_many_changes_are_unsynced(self) -> None:
        """Sectors, sizes and names survive independently, in or out of order, singly or by page."""
        found = dict(survivors(self.dirty(), Depth(samples=2, subsets=3), random.Random(1)))
        names = " / ".join(found)
        for each in (
            "nothing survives",
            "everything survives",
            "names survive",
            "names and sizes survive",
            "contents survive",
            "oldest of 24 survive",
            "newest of 24 survive",
            "sector 1",
            "is lost",
            "alone survives",
            "page ",
        ):
            self.assertIn(each, names)
        self.assertEqual(len(set(found.values())), len(found))
        self.assertEqual({0, 24}, {len(found["nothing survives"]), len(found["everything survives"])})

    def test_explorer_tries_each_crash_point_and_each_disk_image_once(self) -> None:
        """A crash point is before an operation that follows a change, or between two steps."""
        opened: list[bytes] = []
        disks: set[Hashable] = set()

        class Register(CrashSubject):
            def recover(self, files: SimulatedFileSystem) -> bytes:
                opened.append(b"")
                disks.add(files.image())
                if not files.exists("/a"):
                    return b""
                opened[-1] = files.read("/a", 0, 9)
                file = files.open("/a")
                file.write(0, opened[-1])
                file.sync()
                files.sync_dir("/")
                return opened[-1]

            def write_after_recovery(self, files: SimulatedFileSystem) -> bytes:
                return self.recover(files)

        def workload(files: SimulatedFileSystem) -> Iterator[Sequence[bytes]]:
            yield [b""]
            yield [b"", b"\0", b"x"]
            file = files.create("/a")
            file.write(0, b"x")
            file.sync()
            files.sync_dir("/")
            yield [b"x"]
            files.read("/a", 0, 1)
            files.list("/")

        seen = explore_crashes(Register(), workload, depth=Depth(levels=0))
        # The empty disk; before write, sync and sync_dir; the end.
        self.assertEqual(5, seen.moments)
        self.assertEqual({b"", b"\0", b"x"}, set(opened))
        self.assertEqual(len(opened), seen.openings)
        self.assertEqual(len(disks), seen.openings)

    def test_exploration_with_the_same_seed_gives_the_same_result(self) -> None:
        workload = log_workload(RewritingLogStore, SCRIPTS["append"]().steps)
        runs = [explore_crashes(LogSubject(RewritingLogStore), workload, seed="x") for _ in range(2)]
        self.assertEqual(runs[0], runs[1])

    def test_gated_executor_holds_calls_while_it_is_closed(self) -> None:
        executor = GatedExecutor()
        done: list[int] = []
        executor.close()
        waiting = executor.run(done.append, 1)
        self.assertEqual([], done)
        executor.open()
        executor.run(done.append, 2).addErrback(self.fail)  # type: ignore[unused-awaitable]
        self.successResultOf(waiting)
        self.failureResultOf(executor.run(int, "x"), ValueError)
        self.successResultOf(executor.stop())
        self.assertEqual([1, 2], done)
