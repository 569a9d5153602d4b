"""On a full disk, simulated or real, acknowledged data survives and opening needs no space (S-10, S-11)."""

from __future__ import annotations

import os
from collections.abc import Iterator, Sequence

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.storage.crashes import make_log, make_machine_store
from tests.kits.storage.real_disk import RealDisk, mount
from zlayer_consensus.errors import StorageFailed, StorageFull
from zlayer_consensus.raft import LogWrite
from zlayer_consensus.testing import SimulatedFileSystem
from zlayer_consensus.testing.crashes import explore_crashes
from zlayer_consensus.testing.crashes._explore import CrashStatistics, Workload
from zlayer_consensus.testing.crashes._logs import GatedExecutor, LogContent, LogSubject, log_workload, outcome
from zlayer_consensus.testing.crashes._scripts import Script
from zlayer_consensus.testing.crashes._snapshots import SNAPSHOT_STEPS, SnapshotStep, SnapshotSubject

KIB = 1 << 10


class FullDiskSubject(LogSubject):
    """A log that is opened while the disk is full, and is written to when there is space again."""

    def write_after_recovery(self, files: SimulatedFileSystem) -> LogContent:
        files.capacity = None
        return super().write_after_recovery(files)


def until_full(script: Script) -> Workload:
    """Return a workload that runs until both the disk and the reserve are full."""
    workload = log_workload(make_log, script.steps)

    def play(files: SimulatedFileSystem) -> Iterator[Sequence[LogContent]]:
        try:
            yield from workload(files)
        except StorageFull:
            return
        raise AssertionError("the disk was not filled")

    return play


def filling() -> Script:
    script = Script("filling")
    for turn in range(30):
        script.append(3, 700, with_state=turn % 3 == 0)
        if turn % 4 == 2:
            script.conflict(2, 2, 500)
        if turn % 5 == 3:
            script.elect()
    return script


class FullDiskCrashTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_log_survives_a_crash_at_any_operation_while_the_disk_fills(self) -> None:
        """The writes continue until the reserve is used up, and each recovery has no free space (S-10, S-11, S-24)."""
        seen = CrashStatistics()
        for free in range(0, 60 * KIB, 15 * KIB + 500):
            files = SimulatedFileSystem()
            log = make_log(files, GatedExecutor())
            self.successResultOf(log.open())
            self.successResultOf(log.close())
            files.capacity = files.used() + free
            subject, workload = FullDiskSubject(make_log), until_full(filling())
            seen += explore_crashes(subject, workload, files=files.crash("all"), seed=free)
        self.assertGreater(seen.torn, 100)

    def test_recovery_on_a_full_disk_discards_a_torn_record_without_saving_a_copy(self) -> None:
        """A copy of unacknowledged data is not worth using up the reserved space or failing to start (S-01, S-10)."""
        for reserved in (True, False):
            files = SimulatedFileSystem()
            log = make_log(files, GatedExecutor())
            self.successResultOf(log.open())
            script = Script("torn").append(3, 500, with_state=True).append(5, 700)
            first, second = script.steps
            assert isinstance(first, LogWrite) and isinstance(second, LogWrite)
            self.successResultOf(log.write(first))
            files.fail("sync")
            self.failureResultOf(log.write(second), StorageFailed)
            [segment] = [path for path, _ in files.files() if path.endswith(".seg")]
            used = len(files.read(segment, 0, 1 << 20).rstrip(b"\0"))
            files.corrupt(segment, used // 512 * 512 - 1024, bytes(512))
            if not reserved:
                files.remove("/data/wal/reserve")
            torn = files.crash(process_only=True)
            torn.capacity = torn.used()
            self.assertEqual(3, LogSubject(make_log).recover(torn).last.index)
            self.assertEqual(reserved, torn.exists("/data/wal/reserve"))
            self.assertEqual([], torn.list("/data/quarantine") if torn.exists("/data/quarantine") else [])


@pytest.mark.slow
class RealFullDiskTests(SynchronousTestCase):
    """These tests fill a small tmpfs (S-10, S-11)."""

    def disk(self, size: int) -> RealDisk:
        """Mount a tmpfs of this size, or skip the test if that is not permitted."""
        mount_point = mount(self, size)
        disk = RealDisk.make(mount_point)
        self.addCleanup(disk.die)
        # Removing this file later frees some space.
        with open(f"{mount_point}/ballast", "wb") as ballast:
            ballast.write(bytes(64 * KIB))
        return disk

    def fill(self, disk: RealDisk) -> LogContent:
        """Write until the disk is full, and return what was acknowledged."""
        content: list[LogContent] = [LogContent()]
        for possible in until_full(filling())(disk):
            if len(possible) == 1:
                content = [*possible]
        return content[0]

    def test_log_keeps_acknowledged_entries_on_a_full_disk(self) -> None:
        """The log opens without free space, has lost nothing, and accepts writes when there is space again."""
        disk = self.disk(260 * KIB)
        acknowledged = self.fill(disk)
        self.assertGreater(acknowledged.last.index, 20)
        subject = LogSubject(make_log)
        for _ in range(2):
            disk.die()
            found = subject.recover(disk)
            self.assertTrue(subject.accepts(acknowledged, found), f"{found} instead of {acknowledged}")
        disk.die()
        os.remove(f"{disk.directory}/ballast")
        wanted = subject.write_after_recovery(disk)
        disk.die()
        self.assertEqual(wanted, subject.recover(disk))

    def test_snapshot_that_fails_on_a_full_disk_leaves_only_the_previous_snapshot(self) -> None:
        """The files of the failed snapshot are removed, and the next snapshot succeeds when there is space."""
        disk = self.disk(160 * KIB)
        store = make_machine_store(disk, GatedExecutor())
        self.successResultOf(store.open())
        old, new = SNAPSHOT_STEPS["take"][0], SNAPSHOT_STEPS["take"][1]
        assert isinstance(old, SnapshotStep) and isinstance(new, SnapshotStep)
        writer = store.writer(old.content.point)
        self.successResultOf(writer.write(b"old"))
        self.successResultOf(writer.publish())
        large = [bytes([n]) * 20 * KIB for n in range(6)]
        writer = store.writer(new.content.point)
        with self.assertRaises(StorageFull):
            for chunk in large:
                outcome(writer.write(chunk))
            outcome(writer.publish())
        self.successResultOf(writer.abort())
        self.assertEqual(["1-2", "LOCK"], disk.list("/data/snap"))
        self.successResultOf(store.close())
        found = SnapshotSubject(make_machine_store).recover(disk)
        assert found is not None
        self.assertEqual((old.content.point, (b"old",)), (found.point, found.chunks))
        disk.die()
        os.remove(f"{disk.directory}/ballast")
        store = make_machine_store(disk, GatedExecutor())
        self.successResultOf(store.open())
        writer = store.writer(new.content.point)
        for chunk in large:
            self.successResultOf(writer.write(chunk))
        self.assertEqual(new.content.point, self.successResultOf(writer.publish()).point)
