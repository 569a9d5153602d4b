"""Data directories on the real file system, and those that cannot be used."""

from __future__ import annotations

import errno
import os
import shutil
import tempfile
from pathlib import Path
from unittest import mock

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.storage.log_store import DIRECTORY, WAL, append, content, entries, opened, result, store
from zlayer_consensus.errors import StorageFailed
from zlayer_consensus.raft import HardState, LogId, LogWrite
from zlayer_consensus.storage import FileLogStore, InlineExecutor, RealFileSystem
from zlayer_consensus.testing import SimulatedFileSystem


class UnusableDirectoryTests(SynchronousTestCase):
    def test_directory_owned_by_another_user_is_refused(self) -> None:
        """The error names both users, and nothing is written (S-20)."""
        directory = os.path.abspath(self.mktemp())
        os.mkdir(directory, 0o700)
        me = os.geteuid()
        with mock.patch("os.geteuid", lambda: me + 1):
            log = FileLogStore(directory, 1, executor=InlineExecutor())
            error = self.assertRaises(StorageFailed, result, log.open())
        self.assertEqual(error.path, directory)
        self.assertIn(f"belongs to user {me}, not to {me + 1}", str(error))
        self.assertEqual(os.listdir(directory), [])

    def test_error_for_a_read_only_directory_names_the_path_and_the_cause(self) -> None:
        """Neither a new log nor an existing one can be opened, and the attempt loses no entry (S-20)."""
        cause = os.strerror(errno.EROFS)
        for used in (False, True):
            disk = SimulatedFileSystem()
            if used:
                log, _ = opened(disk)
                append(log, 1, 5)
                result(log.close())

            def read_only(operation: str, path: str) -> None:
                if operation not in ("open", "read", "list"):
                    raise StorageFailed(operation, path, cause)

            disk.before = read_only
            error = self.assertRaises(StorageFailed, result, store(disk).open())
            self.assertTrue(error.path.startswith(DIRECTORY))
            self.assertIn(cause, str(error))
            disk.before = None
            self.assertEqual(opened(disk)[1].last.index, 5 if used else 0)


class FileTimeTests(SynchronousTestCase):
    def test_recovery_ignores_modification_times(self) -> None:
        """The log is the same if the newest file looks oldest, or if the times are in the future (S-22)."""
        directory = os.path.abspath(self.mktemp())

        def made() -> FileLogStore:
            files = RealFileSystem()
            return FileLogStore(directory, 1, executor=InlineExecutor(), file_system=files, segment_bytes=16 << 10)

        log = made()
        result(log.open())
        for first in range(1, 200, 10):
            append(log, first, first + 9)
        result(log.write(LogWrite(hard_state=HardState(3, 2, 150))))
        result(log.purge(LogId(1, 60)))
        result(log.close())
        wal = directory + WAL.removeprefix(DIRECTORY)
        names = sorted(os.listdir(wal))
        self.assertGreater(len(names), 2)
        for times in (range(2 * 10**9, 0, -(10**8)), [0] * 20, [4 * 10**9] * 20):
            for name, at in zip(names, times, strict=False):
                if os.path.exists(f"{wal}/{name}"):
                    os.utime(f"{wal}/{name}", (at, at))
            log = made()
            start = result(log.open())
            self.assertEqual((start.hard_state, start.purged), (HardState(3, 2, 150), LogId(1, 60)))
            self.assertEqual(content(log, start), list(entries(61, 200)))
            result(log.close())


class SyncOrderTests(SynchronousTestCase):
    def test_rotation_syncs_new_segment_directory_and_old_segment_in_that_order(self) -> None:
        """All three must be durable before the first record in the new segment is synced (J-99, J-96)."""
        directory = os.path.realpath(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, directory)
        log = FileLogStore(directory, 1, executor=InlineExecutor(), segment_bytes=16 << 10, reserve_bytes=16 << 10)
        result(log.open())
        synced: list[str] = []
        sync = os.fsync

        def note(fd: int) -> None:
            [path] = [each for each in Path(directory).rglob("*") if os.path.samestat(each.stat(), os.fstat(fd))]
            synced.append(str(path.relative_to(directory)))
            sync(fd)

        def segments() -> list[str]:
            return sorted(name for name in os.listdir(f"{directory}/wal") if name.endswith(".seg"))

        last = 0
        with mock.patch.multiple("zlayer_consensus.storage._files", sync_data=note, sync_file=note):
            while len(segments()) < 2:
                synced.clear()
                append(log, last + 1, last + 10)
                last += 10
        old, new = segments()
        self.assertEqual([f"wal/{new[:16]}.tmp", "wal", f"wal/{old}", f"wal/{new}"], synced)
        result(log.close())
