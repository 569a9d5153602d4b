"""Tests for state machines that provide ``IWorkingDirectory``."""

from __future__ import annotations

import os
import shutil
import subprocess
import sys
from collections.abc import AsyncIterator, Iterator
from pathlib import Path
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import alsoProvides, implementer

from tests import ROOT
from zlayer_consensus import Application
from zlayer_consensus.errors import StorageError, StorageFailed, StorageLocked
from zlayer_consensus.storage import (
    ApplyContext,
    FileStateMachine,
    FunctionStateMachine,
    InlineExecutor,
    IStateMachine,
    IWorkingDirectory,
    MemStateMachine,
)
from zlayer_consensus.storage._snapshots._working_directory import WorkingDirectory
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing.simulation import simulate


@implementer(IStateMachine, IWorkingDirectory)
class Counter:
    """Keeps a sum in a file."""

    def __init__(self) -> None:
        self.calls: list[str] = []

    def open(self, directory: str) -> Deferred[None] | None:
        self.calls.append("open")
        self.found = os.listdir(directory)
        self.file = Path(directory, "sum")
        self.file.write_text("0")
        return None

    def close(self) -> Deferred[None] | None:
        self.calls.append("close")
        return None

    def value(self) -> int:
        return int(self.file.read_text())

    def apply(self, command: int, context: ApplyContext) -> int:
        self.file.write_text(str(self.value() + command))
        return self.value()

    def snapshot(self, version: int) -> Iterator[bytes]:
        return iter([self.file.read_bytes()])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        self.file.write_bytes(b"".join([chunk async for chunk in chunks]))


class WorkingDirectoryTests(SynchronousTestCase):
    """A store gives the state machine an empty directory when it opens, and deletes it when it closes."""

    def setUp(self) -> None:
        self.data = Path(self.mktemp())
        self.work = self.data.absolute() / "work"
        self.machine = Counter()

    def store(self, machine: Any = None) -> FileStateMachine:
        store = FileStateMachine(self.data, machine or self.machine, executor=InlineExecutor())
        self.addCleanup(store.close)
        return store

    def test_state_machine_gets_empty_working_directory_in_data_directory(self) -> None:
        (self.work / "left" / "behind").mkdir(parents=True)
        self.successResultOf(self.store().open())
        self.assertEqual((self.machine.file.parent, self.machine.found), (self.work, []))

    def test_mount_point_stays_and_gets_a_directory(self) -> None:
        (self.work / "lost+found").mkdir(parents=True)
        self.patch(os.path, "ismount", lambda path: path == str(self.work))
        store = self.store()
        self.successResultOf(store.open())
        self.assertEqual((self.machine.file.parent, self.machine.found), (self.work / "files", []))
        self.successResultOf(store.close())
        self.assertEqual(sorted(os.listdir(self.work)), ["files.lock", "lost+found"])

    def test_containers_do_not_share_a_volume_that_both_have_mounted(self) -> None:
        self.work.mkdir(parents=True)
        self.patch(os.path, "ismount", lambda path: path == str(self.work))
        first = self.store()
        self.successResultOf(first.open())

        moved = self.data.rename(self.mktemp())  # the second container has another data directory, and the same work
        self.data.mkdir()
        (moved / "work").rename(self.work)
        other = Counter()
        failure = self.failureResultOf(self.store(other).open(), StorageLocked)
        self.assertIn("a volume or a target of its own", failure.getErrorMessage())
        self.assertEqual((other.calls, self.machine.value()), ([], 0))

    def test_working_directory_is_deleted_after_state_machine_has_closed(self) -> None:
        closing: Deferred[None] = Deferred()
        self.patch(self.machine, "close", lambda: closing)
        store = self.store()
        self.successResultOf(store.open())
        closed = store.close()
        self.assertNoResult(closed)
        self.assertTrue(self.machine.file.exists())
        closing.callback(None)
        self.successResultOf(closed)
        self.assertFalse(self.work.exists())

    def test_close_waits_for_a_machine_that_is_being_opened(self) -> None:
        opening: Deferred[None] = Deferred()
        self.patch(self.machine, "open", lambda directory: opening)
        store = self.store()
        opened, closed = store.open(), store.close()
        self.assertNoResult(opened)
        self.assertNoResult(closed)
        opening.callback(None)
        self.successResultOf(closed)
        self.assertEqual(self.machine.calls, ["close"])

    def test_second_store_fails_to_open_and_keeps_the_working_directory_of_the_first(self) -> None:
        self.successResultOf(self.store().open())
        other = Counter()
        second = self.store(other)
        self.failureResultOf(second.open(), StorageError)
        self.successResultOf(second.close())
        self.assertEqual((other.calls, self.machine.value()), ([], 0))

    def test_failed_open_releases_the_lock_and_does_not_close_the_machine(self) -> None:
        self.patch(self.machine, "open", lambda directory: 1 / 0)
        store = self.store()
        self.failureResultOf(store.open(), ZeroDivisionError)
        self.successResultOf(self.store(Counter()).open())
        self.successResultOf(store.close())
        self.assertEqual(self.machine.calls, [])

    def test_target_of_a_link_keeps_its_files_and_gets_a_directory_for_each_node(self) -> None:
        target = Path(self.mktemp()).resolve()
        (target / "files" / "precious").mkdir(parents=True)
        stores = []
        for _ in range(2):
            self.setUp()
            self.data.mkdir()
            self.work.symlink_to(target)
            stores.append(self.store())
            self.successResultOf(stores[-1].open())
            self.assertEqual((self.machine.file.parents[1], self.machine.found), (target, []))
        self.assertEqual(len([each for each in target.iterdir() if each.is_dir()]), 3)

        for store in stores:
            self.successResultOf(store.close())
        self.assertEqual((list(target.glob("*/*")), self.work.is_symlink()), ([target / "files" / "precious"], True))

    def test_containers_with_one_path_of_the_data_directory_do_not_share_the_target_of_a_link(self) -> None:
        target = Path(self.mktemp()).resolve()
        target.mkdir()
        self.data.mkdir()
        self.work.symlink_to(target)
        first = self.store()
        self.successResultOf(first.open())

        self.data.rename(self.mktemp())  # the second container sees another volume at that path
        self.data.mkdir()
        self.work.symlink_to(target)
        other = Counter()
        failure = self.failureResultOf(self.store(other).open(), StorageLocked)
        self.assertIn("a target of its own", failure.getErrorMessage())
        self.assertEqual((other.calls, self.machine.value()), ([], 0))

        self.successResultOf(first.close())
        self.successResultOf(self.store(other).open())

    def test_link_to_a_missing_volume_is_refused(self) -> None:
        self.data.mkdir()
        self.work.symlink_to(self.data.absolute() / "missing")
        self.assertIn("missing", self.failureResultOf(self.store().open(), StorageFailed).getErrorMessage())

    @pytest.mark.slow
    def test_bind_mount_of_the_same_file_system_gets_a_directory(self) -> None:
        if not shutil.which("unshare") or subprocess.run(["unshare", "-rm", "true"], check=False).returncode:
            self.skipTest("this needs a mount namespace")
        self.work.mkdir(parents=True)
        program = f"import sys, {WorkingDirectory.__module__} as m; print(m.WorkingDirectory(sys.argv[1]).create())"
        script = 'mount --bind "$2" "$2" && exec "$0" -c "$1" "$2"'
        command = ["unshare", "-rm", "sh", "-c", script, sys.executable, program, str(self.work)]
        self.assertEqual(subprocess.check_output(command, text=True, cwd=ROOT), f"{self.work}/files\n")

    def test_working_directory_is_untouched_if_state_machine_needs_none(self) -> None:
        (self.work / "precious").mkdir(parents=True)
        store = self.store(FunctionStateMachine({}, lambda state, command: None))
        self.successResultOf(store.open())
        self.successResultOf(store.close())
        self.assertEqual(os.listdir(self.work), ["precious"])

    def test_memory_store_provides_a_temporary_directory(self) -> None:
        store = MemStateMachine(self.machine)
        self.successResultOf(store.open())
        self.assertEqual(self.machine.value(), 0)
        self.successResultOf(store.close())
        self.assertEqual((self.machine.calls, self.machine.file.parent.exists()), (["open", "close"], False))

    def test_machine_that_declares_the_interface_but_lacks_its_methods_is_refused(self) -> None:
        machine = FunctionStateMachine({}, lambda state, command: None)
        alsoProvides(machine, IWorkingDirectory)
        with self.assertRaisesRegex(TypeError, "does not implement IWorkingDirectory"):
            MemStateMachine(machine)


class ClusterTests(SynchronousTestCase):
    """A state machine that keeps its state in a working directory runs in a simulated cluster."""

    def test_state_is_rebuilt_from_snapshot_and_log_after_a_crash(self) -> None:
        cluster: Cluster[Any, Any, Any] = Cluster(Application(Counter), 1)
        self.addCleanup(cluster.close)
        cluster.propose(3)
        cluster.wait(cluster.node().snapshot())
        cluster.propose(4)
        cluster.crash(1)
        cluster.restart(1)
        self.assertEqual(cluster.read_state(Counter.value), 7)

    @pytest.mark.slow
    def test_simulator_opens_and_closes_machines_with_separate_working_directories(self) -> None:
        machines: list[Counter] = []

        def make() -> Counter:
            machines.append(Counter())
            return machines[-1]

        simulate(Application(make), commands=lambda random, _: random.getrandbits(40), read=Counter.value, seeds=[1])
        self.assertEqual(machines[-1].calls, ["open", "close"])
        self.assertGreater(len({each.file for each in machines if each.calls}), 3)
