"""The real and the simulated file system, and the executors that run their blocking calls."""

from __future__ import annotations

import errno
import os
import random
import stat
import subprocess
import sys
from typing import Any
from unittest import mock

import pytest
from twisted.internet import reactor
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase, TestCase
from zope.interface.verify import verifyObject

from zlayer_consensus.errors import StorageFailed, StorageFull, StorageLocked
from zlayer_consensus.storage import (
    IExecutor,
    IFile,
    IFileLock,
    IFileSystem,
    InlineExecutor,
    RealFileSystem,
    ThreadExecutor,
)
from zlayer_consensus.testing import SimulatedFileSystem
from zlayer_consensus.testing._simfs import Interrupted

from .. import ROOT


class FileSystemContract:
    """Tests that every ``IFileSystem`` must pass."""

    files: IFileSystem
    root: str

    def path(self, name: str) -> str:
        return f"{self.root}/{name}"

    def write(self, name: str, data: bytes) -> None:
        file = self.files.create(self.path(name))
        file.write(0, data)
        file.sync()
        file.close()
        file.close()

    def test_file_system_files_and_locks_provide_their_interfaces(self: Any) -> None:
        verifyObject(IFileSystem, self.files)
        file = self.files.create(self.path("a"))
        verifyObject(IFile, file)
        self.assertEqual(self.path("a"), file.path)
        file.close()
        verifyObject(IFileLock, self.files.lock(self.path("LOCK")))

    def test_written_data_can_be_read_back(self: Any) -> None:
        self.write("a", b"0123456789")
        file = self.files.open(self.path("a"))
        file.write(3, b"xyz")
        file.write(12, b"end")
        file.zero(20, 5)
        file.sync()
        file.close()
        self.assertEqual(b"012xyz6789\0\0end" + bytes(10), self.files.read(self.path("a"), 0, 100))
        self.assertEqual(b"xyz", self.files.read(self.path("a"), 3, 3))
        self.assertEqual(b"", self.files.read(self.path("a"), 99, 3))
        self.assertEqual(25, self.files.size(self.path("a")))

    def test_resize_truncates_or_extends_with_zeros(self: Any) -> None:
        self.write("a", b"0123456789")
        file = self.files.open(self.path("a"))
        self.addCleanup(file.close)
        file.resize(12)
        self.assertEqual(b"0123456789\0\0", self.files.read(self.path("a"), 0, 100))
        file.resize(4)
        self.assertEqual(b"0123", self.files.read(self.path("a"), 0, 100))
        file.resize(4)
        file.resize(6)
        file.sync()
        self.assertEqual(b"0123\0\0", self.files.read(self.path("a"), 0, 100))

    def test_files_and_directories_can_be_listed_renamed_and_removed(self: Any) -> None:
        self.files.mkdir(self.path("d"))
        self.files.mkdir(self.path("d"))
        self.write("d/b", b"b")
        self.write("d/a", b"a")
        self.assertEqual(["a", "b"], self.files.list(self.path("d")))
        self.files.rename(self.path("d/a"), self.path("d/b"))
        self.files.sync_dir(self.path("d"))
        self.assertEqual((["b"], b"a"), (self.files.list(self.path("d")), self.files.read(self.path("d/b"), 0, 9)))
        self.assertRaises(StorageFailed, self.files.remove, self.path("d"))
        self.files.remove(self.path("d/b"))
        self.files.remove(self.path("d"))
        self.assertFalse(self.files.exists(self.path("d")))

    def test_free_space_is_reported_for_an_existing_path(self: Any) -> None:
        self.assertGreater(self.files.free(self.root), 0)
        error = self.assertRaises(StorageFailed, self.files.free, self.path("b"))
        self.assertEqual(("free", self.path("b")), (error.operation, error.path))

    def test_errors_name_the_operation_and_the_path(self: Any) -> None:
        self.write("a", b"")
        for operation, call, name in (
            ("create", self.files.create, "a"),
            ("mkdir", self.files.mkdir, "a"),
            ("open", self.files.open, "b"),
            ("remove", self.files.remove, "b"),
            ("size", self.files.size, "b"),
            ("list", self.files.list, "b"),
        ):
            error = self.assertRaises(StorageFailed, call, self.path(name))
            self.assertEqual((operation, self.path(name)), (error.operation, error.path))

    def test_lock_has_only_one_holder_at_a_time(self: Any) -> None:
        """Two nodes must not use the same directory (S-20)."""
        lock = self.files.lock(self.path("LOCK"))
        error = self.assertRaises(StorageLocked, self.files.lock, self.path("LOCK"))
        self.assertEqual(self.path("LOCK"), error.path)
        lock.release()
        lock.release()
        self.files.lock(self.path("LOCK")).release()


class RealFileSystemTests(FileSystemContract, SynchronousTestCase):
    def setUp(self) -> None:
        self.files = RealFileSystem()
        self.root = self.mktemp()
        os.makedirs(self.root)

    def test_files_and_directories_are_private_to_their_owner(self) -> None:
        self.files.mkdir(self.path("d"))
        self.write("d/a", b"")
        self.files.lock(self.path("LOCK")).release()
        modes = [stat.S_IMODE(os.stat(self.path(name)).st_mode) for name in ("d", "d/a", "LOCK")]
        self.assertEqual([0o700, 0o600, 0o600], modes)

    def test_world_writable_directory_is_refused(self) -> None:
        """Another user could replace the files in a directory that everyone may write to (S-20)."""
        os.mkdir(self.path("d"))
        os.chmod(self.path("d"), 0o777)
        self.assertRaises(StorageFailed, self.files.mkdir, self.path("d"))

    def test_symbolic_links_are_not_followed(self) -> None:
        self.write("a", b"secret")
        os.symlink("a", self.path("link"))
        for call in (self.files.open, self.files.lock, lambda path: self.files.read(path, 0, 1)):
            self.assertRaises(StorageFailed, call, self.path("link"))

    def test_listing_a_symbolic_link_to_a_directory_is_refused(self) -> None:
        self.files.mkdir(self.path("d"))
        os.symlink("d", self.path("link"))
        self.assertIn("symbolic link", str(self.assertRaises(StorageFailed, self.files.list, self.path("link"))))

    def test_named_pipe_instead_of_a_file_is_refused(self) -> None:
        """Opening a pipe would block forever, so the test runs in a subprocess with a timeout."""
        os.mkfifo(self.path("pipe"))
        program = (
            "import sys; from zlayer_consensus.storage import RealFileSystem\n"
            "files, path = RealFileSystem(), sys.argv[1]\n"
            "for call in (files.open, files.lock, lambda path: files.read(path, 0, 1)):\n"
            "    try: call(path)\n"
            "    except Exception as error: print(error)\n"
        )
        command = [sys.executable, "-c", program, os.path.abspath(self.path("pipe"))]
        done = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False, cwd=ROOT)
        self.assertEqual(3, done.stdout.count("it is not a regular file"), done)

    def test_lock_error_names_the_holding_process_and_its_death_frees_the_lock(self) -> None:
        """A running process keeps others out of its directory, but a killed one must not block a restart (S-20)."""
        program = (
            "import sys; from zlayer_consensus.storage import RealFileSystem\n"
            "held = RealFileSystem().lock(sys.argv[1]); print('held', flush=True); sys.stdin.read()\n"
        )
        holder = subprocess.Popen(
            [sys.executable, "-c", program, os.path.abspath(self.path("LOCK"))],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            cwd=ROOT,
        )
        try:
            assert holder.stdout is not None
            holder.stdout.readline()
            error = self.assertRaises(StorageLocked, self.files.lock, self.path("LOCK"))
            self.assertEqual(f"process {holder.pid}", error.holder)
        finally:
            holder.kill()
            holder.communicate()
        self.files.lock(self.path("LOCK")).release()

    def test_partial_write_is_continued_until_all_data_is_written(self) -> None:
        """The operating system may write fewer bytes than requested. If it writes none, the write fails (S-14)."""
        real = os.pwrite
        with mock.patch("os.pwrite", lambda fd, data, offset: real(fd, bytes(data)[:3], offset)):
            self.write("a", b"0123456789")
        self.assertEqual(b"0123456789", self.files.read(self.path("a"), 0, 99))
        with mock.patch("os.pwrite", lambda fd, data, offset: 0):
            self.assertRaises(StorageFailed, self.write, "b", b"x")

    def test_partial_read_is_continued_until_all_data_is_read(self) -> None:
        """The operating system may return fewer bytes than were requested (S-14)."""
        self.write("a", b"0123456789")
        real = os.pread
        with mock.patch("os.pread", lambda fd, size, offset: real(fd, min(size, 4), offset)):
            self.assertEqual(b"123456789", self.files.read(self.path("a"), 1, 99))

    def test_full_disk_raises_storage_full(self) -> None:
        """An exceeded quota counts as a full disk, but other errors do not (S-10)."""
        for number, kind in ((errno.ENOSPC, StorageFull), (errno.EDQUOT, StorageFull), (errno.EIO, StorageFailed)):
            with mock.patch("os.pwrite", side_effect=OSError(number, os.strerror(number))):
                error = self.assertRaises(StorageFailed, self.write, f"file-{number}", b"x")
            self.assertIs(kind, type(error))
            self.assertEqual(("write", os.strerror(number)), (error.operation, error.cause))

    def test_failed_resize_leaves_the_file_unchanged(self) -> None:
        """On a full disk, a file keeps its size and content, whether it is grown by allocation or with zeros (S-10)."""
        self.write("a", b"0123456789")
        file = self.files.open(self.path("a"))
        self.addCleanup(file.close)
        full = OSError(errno.ENOSPC, "No space left on device")
        allocate = "zlayer_consensus.storage._files._allocate"
        with mock.patch(allocate, side_effect=full):
            self.assertRaises(StorageFull, file.resize, 5000)
        self.assertEqual(10, self.files.size(self.path("a")))
        for unable in (None, mock.Mock(side_effect=OSError(errno.EOPNOTSUPP, "no"))):
            with mock.patch(allocate, unable):
                real, left = os.pwrite, 2

                def write(fd: int, data: bytes, offset: int, real: Any = real) -> int:
                    nonlocal left
                    left -= 1
                    if not left:
                        raise full
                    return int(real(fd, data, offset))

                with mock.patch("os.pwrite", write):
                    self.assertRaises(StorageFull, file.resize, 3 << 20)
                self.assertEqual(10, self.files.size(self.path("a")))
                file.resize(3 << 20)
                self.assertEqual(3 << 20, self.files.size(self.path("a")))
                file.resize(10)
        self.assertEqual(b"0123456789", self.files.read(self.path("a"), 0, 99))

    def test_failed_sync_raises_storage_failed(self) -> None:
        """The error names the operation and the file (S-12)."""
        file = self.files.create(self.path("a"))
        self.addCleanup(file.close)
        with mock.patch("zlayer_consensus.storage._files.sync_data", side_effect=OSError(errno.EIO, "bad")):
            error = self.assertRaises(StorageFailed, file.sync)
        self.assertEqual(("sync", self.path("a")), (error.operation, error.path))


class SimulatedFileSystemTests(FileSystemContract, SynchronousTestCase):
    def setUp(self) -> None:
        self.disk = SimulatedFileSystem()
        self.files = self.disk
        self.root = ""

    def synced(self) -> IFile:
        file = self.disk.create("/a")
        file.write(0, b"1" * 2048)
        file.sync()
        self.disk.sync_dir("/")
        return file

    def test_crash_keeps_none_all_or_a_prefix_of_the_unsynced_data_as_requested(self) -> None:
        file = self.synced()
        file.write(512, b"2" * 1024)
        self.assertEqual(b"1" * 2048, self.disk.crash("none").read("/a", 0, 9999))
        self.assertEqual(b"1" * 512 + b"2" * 1024 + b"1" * 512, self.disk.crash("all").read("/a", 0, 9999))
        self.assertEqual(b"1" * 512 + b"2" * 512 + b"1" * 1024, self.disk.crash("prefix").read("/a", 0, 9999))

    def test_random_crash_can_keep_any_subset_of_the_unsynced_sectors(self) -> None:
        """Sectors reach a real disk in any order, so four unsynced sectors give 16 different outcomes (J-97)."""
        self.synced().write(0, b"2" * 2048)
        seen = {self.disk.crash(random.Random(seed)).read("/a", 0, 9999)[::512] for seed in range(200)}
        self.assertEqual(16, len(seen))

    def test_appended_sector_that_is_lost_in_a_crash_reads_as_zeros(self) -> None:
        self.synced().write(2048, b"2" * 1024)
        seen = {self.disk.crash(random.Random(seed)).read("/a", 2048, 9999) for seed in range(100)}
        self.assertIn(bytes(512) + b"2" * 512, seen)
        self.assertIn(b"", seen)

    def test_resize_can_be_lost_in_a_crash_until_the_file_is_synced(self) -> None:
        self.synced().resize(700)
        self.assertEqual(b"1" * 2048, self.disk.crash("none").read("/a", 0, 9999))
        self.assertEqual(b"1" * 700, self.disk.crash("all").read("/a", 0, 9999))
        self.assertEqual(["size of /a"], [str(each) for each in self.disk.unsynced()])
        file = self.disk.open("/a")
        file.write(600, b"2" * 100)
        seen = {len(self.disk.crash(random.Random(seed)).read("/a", 0, 9999)) for seed in range(100)}
        self.assertEqual({700, 2048}, seen)
        file.sync()
        self.assertEqual(b"1" * 600 + b"2" * 100, self.disk.crash("none").read("/a", 0, 9999))

    def test_file_names_are_durable_only_after_their_directory_is_synced(self) -> None:
        """A crash can undo the creation, renaming or removal of a file in a directory that is not synced (J-96)."""
        self.disk.create("/a").sync()
        self.assertFalse(self.disk.crash("none").exists("/a"))
        self.assertTrue(self.disk.crash("all").exists("/a"))
        self.disk.sync_dir("/")
        self.disk.rename("/a", "/b")
        self.assertEqual((["a"], ["b"]), (self.disk.crash("none").list("/"), self.disk.crash("all").list("/")))
        self.disk.remove("/b")
        self.assertEqual(["a"], self.disk.crash("none").list("/"))
        self.assertEqual([], self.disk.crash("all").list("/"))

    def test_crash_reports_the_number_of_renames_that_it_has_undone(self) -> None:
        system = SimulatedFileSystem()
        system.create("/old")
        system.sync_dir("/")
        system.create("/other")
        system.rename("/old", "/new")
        self.assertEqual([system.crash(keep).lost_renames for keep in ("none", "all")], [1, 0])
        self.assertEqual(system.crash("none").list("/"), ["old"])

    def test_killed_process_leaves_its_unsynced_data_in_the_page_cache(self) -> None:
        self.synced().write(0, b"2")
        self.disk.lock("/LOCK")
        killed = self.disk.crash(process_only=True)
        self.assertEqual(b"2", killed.read("/a", 0, 1))
        self.assertEqual(b"1", killed.crash("none").read("/a", 0, 1))
        killed.lock("/LOCK")

    def test_interrupted_sync_keeps_pages_dirty_but_failed_sync_does_not(self) -> None:
        """The next process can still sync the pages of an interrupted sync. Those of a failed sync are lost."""

        def die(operation: str, path: str) -> None:
            if operation == "sync":
                raise Interrupted(operation, path, "the process dies")

        file = self.synced()
        file.write(0, b"2" * 2048)
        self.disk.before = die
        self.assertRaises(Interrupted, file.sync)
        self.assertEqual(b"2" * 2048, self.disk.crash("all").read("/a", 0, 9999))
        self.assertEqual(
            b"2" * 512 + b"1" * 1536, self.disk.crash(frozenset(self.disk.unsynced()[:1])).read("/a", 0, 9999)
        )
        self.assertEqual(b"1" * 2048, self.disk.crash("none").read("/a", 0, 9999))
        next_process = self.disk.crash(process_only=True)
        next_process.open("/a").sync()
        self.assertEqual(b"2" * 2048, next_process.crash("none").read("/a", 0, 9999))
        self.disk.before = None
        self.disk.fail("sync")
        self.assertRaises(StorageFailed, file.sync)
        self.assertEqual(b"1" * 2048, self.disk.crash("all").read("/a", 0, 9999))

    def test_crash_returns_an_independent_copy(self) -> None:
        file = self.synced()
        file.write(0, b"2")
        crashed = self.disk.crash("all")
        crashed.open("/a").write(0, b"3")
        file.write(1, b"4")
        self.assertEqual((b"24", b"31"), (self.disk.read("/a", 0, 2), crashed.read("/a", 0, 2)))

    def test_unsynced_changes_are_listed_and_can_survive_individually(self) -> None:
        """Changed sectors, sizes and names are listed oldest first. A sector rewritten unchanged is not listed."""
        file = self.synced()
        file.write(0, b"1" * 512 + b"2" * 512)
        self.disk.create("/b").write(0, bytes(1024) + b"3")
        self.disk.rename("/b", "/c")
        found = self.disk.unsynced()
        shown = ["sector 1 of /a", "name 0 of /", "sector 2 of /c", "size of /c", "name 1 of /"]
        self.assertEqual(shown, [str(each) for each in found])
        sector, created, content, size, renamed = found
        after = self.disk.crash(frozenset((created, size)))
        self.assertEqual((b"1" * 2048, bytes(1025)), (after.read("/a", 0, 9999), after.read("/b", 0, 9999)))
        after = self.disk.crash(frozenset((sector, renamed)))
        self.assertEqual((b"12", b""), (after.read("/a", 511, 2), after.read("/c", 0, 9999)))
        after = self.disk.crash(frozenset((renamed, content)))
        self.assertEqual(bytes(1024) + b"3", after.read("/c", 0, 9999))
        self.assertEqual(sorted(map(str, found)), sorted(map(str, self.disk.crash(process_only=True).unsynced())))
        file.sync()
        self.assertEqual(shown[1:], [str(each) for each in self.disk.unsynced()])

    def test_change_counter_grows_with_each_change_and_only_then(self) -> None:
        """An unchanged count means that neither the visible nor the durable data has changed."""
        file = self.synced()
        counts = [self.disk.changes]
        for change in (
            lambda: file.write(0, b"2"),
            file.sync,
            lambda: self.disk.rename("/a", "/b"),
            lambda: self.disk.sync_dir("/"),
            lambda: self.disk.corrupt("/b", 0, b"3"),
            lambda: self.disk.truncate("/b", 5),
        ):
            change()
            counts.append(self.disk.changes)
        self.assertEqual(counts, sorted(set(counts)))
        file.sync()
        self.disk.sync_dir("/")
        self.disk.read("/b", 0, 5)
        self.disk.list("/")
        self.assertEqual(counts[-1], self.disk.changes)

    def test_injected_fault_fails_the_chosen_sync_and_loses_its_data(self) -> None:
        """The data of a failed sync never becomes durable, even though the next sync succeeds."""
        file = self.synced()
        self.disk.fail("sync", 2)
        file.write(0, b"2")
        file.sync()
        file.write(0, b"3")
        self.assertTrue(self.disk.failing)
        self.assertRaises(StorageFailed, file.sync)
        self.assertFalse(self.disk.failing)
        file.sync()
        self.assertEqual(b"3", self.disk.read("/a", 0, 1))
        self.assertEqual(b"2", self.disk.crash("all").read("/a", 0, 1))

    def test_capacity_limits_the_total_size_of_all_files(self) -> None:
        self.synced()
        self.disk.capacity = 3000
        file = self.disk.create("/b")
        self.assertRaises(StorageFull, file.zero, 0, 1000)
        file.zero(0, 900)
        self.disk.remove("/a")
        file.zero(0, 3000)

    def test_every_operation_is_passed_to_the_before_hook_and_recorded(self) -> None:
        seen: list[tuple[str, str]] = []
        self.disk.before = lambda operation, path: seen.append((operation, path))
        self.synced()
        self.assertEqual([("create", "/a"), ("write", "/a"), ("sync", "/a"), ("sync_dir", "/")], seen)
        self.assertEqual(seen, self.disk.operations)


class InlineExecutorTests(SynchronousTestCase):
    def test_inline_executor_completes_calls_immediately(self) -> None:
        executor = InlineExecutor()
        verifyObject(IExecutor, executor)
        self.assertEqual(3, self.successResultOf(executor.run(max, 1, 3)))
        self.failureResultOf(executor.run(int, "x"), ValueError)
        self.successResultOf(executor.stop())


class ThreadExecutorTests(TestCase):
    def setUp(self) -> None:
        self.executor = ThreadExecutor(reactor, "test")
        self.addCleanup(self.executor.stop)

    def test_thread_executor_provides_the_executor_interface(self) -> None:
        verifyObject(IExecutor, self.executor)

    async def test_thread_executor_runs_calls_in_order_on_one_thread(self) -> None:
        ran: list[int] = []
        calls = [self.executor.run(ran.append, number) for number in range(200)]
        for call in calls:
            await call
        self.assertEqual(list(range(200)), ran)

    async def test_thread_executor_passes_exception_to_the_caller(self) -> None:
        with self.assertRaises(ValueError):
            await self.executor.run(int, "x")

    async def test_thread_executor_stop_waits_for_submitted_calls(self) -> None:
        ran: list[int] = []
        last: Deferred[None] = self.executor.run(ran.append, 1)
        await self.executor.stop()
        await last
        self.assertEqual([1], ran)
        self.assertRaises(RuntimeError, self.executor.run, ran.append, 2)

    @pytest.mark.slow
    def test_process_can_exit_while_a_call_hangs_in_the_executor_thread(self) -> None:
        program = """
from threading import Event
from twisted.internet import reactor
from zlayer_consensus.storage import ThreadExecutor
ThreadExecutor(reactor, "test").run(Event().wait)
reactor.callWhenRunning(reactor.stop)
reactor.run()
"""
        subprocess.run([sys.executable, "-c", program], check=True, timeout=120)
