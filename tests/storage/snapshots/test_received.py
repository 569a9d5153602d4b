"""Transfers that are interrupted because the receiving process ends."""

from __future__ import annotations

from tests.kits.storage.snapshots import ROOT, SnapshotTestCase, point
from zlayer_consensus.errors import StorageFailed
from zlayer_consensus.storage import FileStateMachine, ISnapshotReceiver
from zlayer_consensus.testing import SimulatedFileSystem

CHUNKS = tuple(bytes([n]) * 300 for n in range(10))
WRITE_SIZE = 130


class InterruptedTransferTests(SnapshotTestCase):
    def setUp(self) -> None:
        self.source = self.opened(SimulatedFileSystem())
        self.manifest = self.save(self.source, point(9), CHUNKS)
        self.parts = self.raw(self.source)
        self.assertGreater(len(self.parts), 5)
        self.files = SimulatedFileSystem()

    def receive(self, receiver: ISnapshotReceiver, upto: float = 1.0) -> None:
        """Receive this fraction of the snapshot."""
        parts = self.parts
        while not receiver.complete:
            part, offset = receiver.position
            if sum(map(len, parts[:part])) + offset >= upto * sum(map(len, parts)):
                break
            data = parts[part][offset : offset + WRITE_SIZE]
            self.done(receiver.write(part, offset, data))

    def finish(self, store: FileStateMachine) -> None:
        """Check that nothing of an earlier transfer is left, and that the snapshot can be received again."""
        self.done(store.tidy())
        self.assertEqual(self.unfinished(), [])
        receiver = store.receiver(self.manifest)
        self.assertEqual(receiver.position, (0, 0))
        self.receive(receiver)
        self.assertTrue(self.done(receiver.publish()).installed)
        self.assertEqual(self.load(store.reader()), CHUNKS)

    def unfinished(self) -> list[str]:
        return [f"{ROOT}/{name}" for name in self.files.list(ROOT) if name.endswith(".tmp")]

    def test_closing_the_store_deletes_the_received_parts(self) -> None:
        store = self.opened(self.files)
        self.receive(store.receiver(self.manifest), 0.6)
        self.assertEqual(len(self.unfinished()), 1)
        self.done(store.close())
        self.assertEqual(self.unfinished(), [])

    def test_next_process_deletes_the_parts_that_a_killed_process_received(self) -> None:
        self.receive(self.opened(self.files).receiver(self.manifest), 0.6)
        self.files = self.files.crash(process_only=True)
        self.assertEqual(len(self.unfinished()), 1)
        self.finish(self.opened(self.files))

    def test_part_whose_sync_failed_is_not_used_by_the_next_process(self) -> None:
        """The page cache has the whole part, but the disk may have none of it."""
        receiver = self.opened(self.files).receiver(self.manifest)
        self.receive(receiver, 0.5)
        part, offset = receiver.position
        self.files.fail("sync")
        self.failureResultOf(receiver.write(part, offset, self.parts[part][offset:]), StorageFailed)
        self.files = self.files.crash(process_only=True)
        self.finish(self.opened(self.files))
        self.assertEqual(self.load(self.opened(self.files.crash("none")).reader()), CHUNKS)

    def test_transfer_completes_although_a_local_snapshot_at_the_same_index_is_aborted(self) -> None:
        """The two snapshots have separate temporary directories, so aborting one does not delete the other."""
        store = self.opened(self.files)
        receiver = store.receiver(self.manifest)
        self.receive(receiver, 0.6)
        writer = store.writer(point(9))
        self.done(writer.write(bytes(300_000)))
        self.assertEqual(len(self.unfinished()), 2)
        self.done(writer.abort())
        self.receive(receiver)
        self.done(receiver.publish())
        self.assertEqual(self.load(store.reader()), CHUNKS)
