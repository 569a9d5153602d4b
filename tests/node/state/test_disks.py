"""Disks without inodes, snapshots on a disk of their own, and directories that a node refuses."""

from __future__ import annotations

from collections.abc import AsyncIterator, Iterator
from typing import Any

from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.simulated_nodes.node_cluster import DiskCluster
from tests.kits.simulated_nodes.small_disks import SETTINGS, SmallDiskCluster
from tests.kits.storage.log_store import records
from zlayer_consensus.errors import OutOfSpace, StorageCorrupt, StorageFull, WrongApplication
from zlayer_consensus.network import Envelope
from zlayer_consensus.storage import ApplyContext, IStateMachine, IWorkingDirectory, read_run_ids
from zlayer_consensus.storage._log.record import SECTOR
from zlayer_consensus.testing import SimulatedFileSystem


class DiskTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = SmallDiskCluster(self, **SETTINGS)
        self.node = self.cluster.bootstrap(1)
        self.disk = self.cluster.disks[1]
        self.cluster.put_all(self.node, 3)

    def problems(self) -> dict[str, str]:
        return {each.kind: each.text for each in self.node.metrics().problems}


class InodeTests(DiskTestCase):
    def test_node_without_a_free_inode_reports_a_full_disk_and_recovers(self) -> None:
        def no_inode(operation: str, path: str) -> None:
            if operation in ("create", "mkdir"):
                raise StorageFull(operation, path, "No space left on device")

        cluster = self.cluster
        self.disk.before = no_inode
        for number in range(100):
            outcome: Any = cluster.outcome(self.node.propose(cluster.put(number)))
            if isinstance(outcome, Failure):
                break
        self.assertIsInstance(outcome.value, OutOfSpace)
        cluster.run(3.0)
        self.assertIn("0 bytes are free", self.problems()["disk_full"])
        self.assertFalse(self.node.metrics().stopped)

        self.disk.before = None
        cluster.until(lambda: not self.node.metrics().full)
        cluster.put_all(self.node, 100)
        self.flushLoggedErrors(StorageFull)


class SnapshotDiskTests(DiskTestCase):
    def test_status_shows_the_disk_of_the_snapshots_if_it_has_less_space(self) -> None:
        free = self.disk.free
        self.patch(self.disk, "free", lambda path: 1234 if path == "/data/snap" else free(path))
        self.cluster.run(65.0, 0.1)
        self.assertEqual(self.node.metrics().free_bytes, 1234)
        self.assertIn("1,234 bytes free for its snapshots", self.problems()["disk_low"])
        self.cluster.put_all(self.node, 3)  # the log has space

        self.patch(self.disk, "free", free)
        self.cluster.run(2.0)
        self.assertEqual(self.node.metrics().free_bytes, free("/data"))


def contents(disk: SimulatedFileSystem) -> dict[str, bytes]:
    return {path: disk.peek(path, 0, size) for path, size in disk.files()}


class StartTests(DiskTestCase):
    def test_node_that_refuses_its_directory_does_not_change_it(self) -> None:
        self.cluster.stop(1)
        before = contents(self.disk)
        self.cluster.application_name = "another"
        self.assertRaises(WrongApplication, self.cluster.make, 1)
        self.assertEqual(contents(self.disk), before)
        self.flushLoggedErrors()

    def crash(self) -> SimulatedFileSystem:
        """Let the power fail, and leave an unfinished record, segment and snapshot."""
        self.cluster.result(self.node.snapshot())
        self.cluster.put_all(self.node, 3)
        self.cluster.power_failure(1)
        disk = self.cluster.disks[1]
        segment = max(path for path, _ in disk.files() if path.endswith(".seg"))
        disk.corrupt(segment, records(disk, segment)[-1].position, bytes(SECTOR))
        disk.create("/data/wal/00000000000000ff.tmp").close()
        disk.mkdir("/data/snap/99-1.0.tmp")
        disk.create("/data/snap/99-1.0.tmp/0").close()
        return disk

    def test_node_that_refuses_its_directory_after_a_crash_does_not_change_it(self) -> None:
        disk = self.crash()
        before = contents(disk)
        self.cluster.application_name = "another"
        self.assertRaises(WrongApplication, self.cluster.make, 1)
        self.assertEqual(contents(disk), before)
        self.flushLoggedErrors()

    def test_node_that_refuses_a_damaged_snapshot_after_a_crash_does_not_change_its_directory(self) -> None:
        disk = self.crash()
        part = min(path for path, size in disk.files() if path.endswith("/0") and size)
        disk.corrupt(part, 20, b"damage")
        before = contents(disk)
        self.assertRaises(StorageCorrupt, self.cluster.make, 1)
        self.assertEqual(contents(disk), before)
        self.flushLoggedErrors()

    def test_node_that_accepts_its_directory_removes_the_remains_of_a_crash(self) -> None:
        disk = self.crash()
        self.cluster.make(1)
        self.assertEqual([path for path in contents(disk) if "ff.tmp" in path or "99-1" in path], [])
        self.assertEqual(len(disk.list("/data/quarantine")), 1)


@implementer(IStateMachine, IWorkingDirectory)
class WorkingCopy:
    """Keeps its state in a file on its node's disk."""

    STATE = bytes(100_000)

    def __init__(self, disk: SimulatedFileSystem) -> None:
        self.disk = disk

    def open(self, directory: str) -> None:
        pass

    def close(self) -> None:
        pass

    def apply(self, command: object, context: ApplyContext) -> None:
        pass

    def snapshot(self, version: int) -> Iterator[bytes]:
        return iter([self.STATE])

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        self.disk.create("/data/copy").write(0, b"".join([chunk async for chunk in chunks]))


class WorkingCopyTests(SynchronousTestCase):
    def test_machine_is_restored_in_the_space_of_an_unfinished_snapshot(self) -> None:
        cluster = DiskCluster(self, application=lambda: (WorkingCopy(cluster.disks[1]),))
        cluster.result(cluster.bootstrap(1).snapshot())
        cluster.power_failure(1)
        disk = cluster.disks[1]
        disk.mkdir("/data/snap/99-1.0.tmp")
        disk.create("/data/snap/99-1.0.tmp/0").write(0, 2 * WorkingCopy.STATE)
        disk.capacity = disk.used()

        cluster.make(1)
        self.assertEqual(disk.size("/data/copy"), len(WorkingCopy.STATE))


class RunIdTests(SynchronousTestCase):
    def test_run_id_is_durable_before_the_node_sends_a_message(self) -> None:
        cluster = SmallDiskCluster(self, **SETTINGS)
        cluster.bootstrap(1, 2, 3)
        cluster.stop(1)
        endpoint = type(cluster.network.endpoint(cluster.address(1)))
        call = endpoint.call
        was_durable = []

        def calling(network: Any, address: str, envelope: Envelope, *arguments: Any) -> Any:
            if envelope.sender_id == 1:
                durable = read_run_ids(cluster.disks[1].crash("none"), "/data")
                was_durable.append(durable.run_id == envelope.sender_run_id)
            return call(network, address, envelope, *arguments)

        self.patch(endpoint, "call", calling)
        cluster.make(1)
        cluster.run(0.1)
        self.assertEqual(set(was_durable), {True})
