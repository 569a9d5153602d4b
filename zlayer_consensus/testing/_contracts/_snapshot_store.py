"""The contract of a snapshot store, as tests that any backend can run."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable

from twisted.trial.unittest import SkipTest
from zope.interface.verify import verifyObject

from ...raft import LogId, SnapshotPoint
from ...storage import ISnapshotReader, IStateMachineStore, Manifest
from ._log_store import Base, contract_test, membership, refused

_MANY = 100
"""More chunks and messages than any test needs here, so that a broken store cannot hang the suite."""
_CHUNKS = (b"sessions", b"", b"\0" * 3000, b"x", bytes(range(256)) * 4096, b"\xff")


def point(index: int, term: int = 1) -> SnapshotPoint:
    """Return the position, configuration and time of a snapshot."""
    return SnapshotPoint(LogId(term, index), membership(1, 2, 3), 1000 + index)


async def save(store: IStateMachineStore, at: SnapshotPoint, chunks: Iterable[bytes] = _CHUNKS) -> Manifest:
    """Write and publish a snapshot."""
    writer = store.writer(at)
    for chunk in chunks:
        await writer.write(chunk)
    return await writer.publish()


async def load(reader: ISnapshotReader) -> list[bytes]:
    """Read every chunk of a snapshot."""
    chunks: list[bytes] = []
    while (chunk := await reader.next_chunk()) is not None:
        chunks.append(chunk)
        if len(chunks) > _MANY:
            raise AssertionError("the snapshot has no end")
    return chunks


async def raw_parts(store: IStateMachineStore, step: int = 100_003) -> list[bytes]:
    """Read the parts of the newest snapshot as a transfer does."""
    reader = store.reader()
    parts = [await raw_part(reader, part, step) for part in range(len(reader.manifest.parts))]
    reader.close()
    return parts


async def raw_part(reader: ISnapshotReader, part: int, step: int) -> bytes:
    """Read one part to its end."""
    data = b""
    while chunk := await reader.read(part, len(data), step):
        data += chunk
        if len(data) > reader.manifest.size:
            raise AssertionError(f"part {part} has no end")
    return data


class StateMachineStoreContract(Base):
    """Tests for every :class:`~zlayer_consensus.storage.IStateMachineStore`.

    Mix the class into a test case, and define how to make a store::

        class MyStoreTests(StateMachineStoreContract, twisted.trial.unittest.TestCase):
            def make_store(self):
                return MyStore(self.mktemp(), MyMachine())

            def reopen(self, store):
                return MyStore(store.path, MyMachine())

    With ``SynchronousTestCase`` the store must complete every call at once. The tests do not use the machine; test it
    with :class:`~zlayer_consensus.testing.StateMachineContract`.
    """

    durable = True
    """Whether a closed store keeps its content, and can be opened again."""

    def make_store(self) -> IStateMachineStore:
        """Return a new, empty store that is not open."""
        raise NotImplementedError

    def reopen(self, store: IStateMachineStore) -> IStateMachineStore:
        """Return a store, not open, with the content of ``store``, which was closed."""
        raise NotImplementedError

    # Helpers

    async def opened(self) -> IStateMachineStore:
        """Return a new, open store, which is closed at the end of the test.

        :meta private:
        """
        store = self.make_store()
        await store.open()
        self.addCleanup(store.close)
        return store

    async def saved(
        self, at: SnapshotPoint, chunks: Iterable[bytes] = _CHUNKS
    ) -> tuple[IStateMachineStore, Manifest, bytes]:
        """Return a new store with a snapshot, the manifest, and the snapshot's only part.

        :meta private:
        """
        store = await self.opened()
        manifest = await save(store, at, chunks)
        [data] = await raw_parts(store)
        return store, manifest, data

    async def reopened(self, store: IStateMachineStore) -> IStateMachineStore:
        """Close a store and open it again. Skips if the backend is not durable.

        :meta private:
        """
        if not self.durable:
            raise SkipTest("this backend does not outlive its process")
        await store.close()
        again = self.reopen(store)
        self.assertEqual(await again.open(), again.newest())
        self.addCleanup(again.close)
        return again

    async def assert_newest(self, store: IStateMachineStore, at: SnapshotPoint, chunks: Iterable[bytes]) -> None:
        """Check the position and the content of the newest snapshot.

        :meta private:
        """
        newest = store.newest()
        assert newest is not None
        self.assertEqual(newest.point, at)
        reader = store.reader()
        self.assertEqual(reader.manifest, newest)
        self.assertEqual(await load(reader), list(chunks))
        reader.close()

    # Writing and reading

    @contract_test
    async def test_new_store_is_empty(self) -> None:
        """A new store has no snapshot, and no reader."""
        store = self.make_store()
        verifyObject(IStateMachineStore, store)
        self.assertIsNone(await store.open())
        self.addCleanup(store.close)
        self.assertIsNone(store.newest())
        self.assertRaises(LookupError, store.reader)

    @contract_test
    async def test_published_snapshot_survives_restart(self) -> None:
        """A snapshot keeps its position, configuration with tombstones, and time, and survives a restart."""
        store = await self.opened()
        at = point(5, 2)
        manifest = await save(store, at)
        self.assertEqual((manifest.point, manifest.installed), (at, False))
        self.assertEqual(store.newest(), manifest)
        store = await self.reopened(store)
        self.assertEqual(store.newest(), manifest)
        await self.assert_newest(store, at, _CHUNKS)

    @contract_test
    async def test_chunks_keep_their_boundaries(self) -> None:
        """Chunks are read as they were written, whatever their size: a state machine may rely on it."""
        store = await self.opened()
        await save(store, point(5))
        await self.assert_newest(store, point(5), _CHUNKS)

    @contract_test
    async def test_snapshot_can_be_empty(self) -> None:
        """A snapshot can be empty."""
        store = await self.opened()
        await save(store, point(5), ())
        await self.assert_newest(store, point(5), ())

    @contract_test
    async def test_parts_match_the_manifest(self) -> None:
        """The parts have the sizes and digests in the manifest."""
        store = await self.opened()
        manifest = await save(store, point(5))
        parts = await raw_parts(store)
        self.assertEqual(tuple((len(part), hashlib.sha256(part).digest()) for part in parts), manifest.parts)
        self.assertEqual(sum(map(len, parts)), manifest.size)

    @contract_test
    async def test_aborted_snapshot_is_discarded(self) -> None:
        """An aborted snapshot leaves no trace, aborting twice is allowed, and the next snapshot can begin."""
        store = await self.opened()
        await save(store, point(5))
        writer = store.writer(point(6))
        await writer.write(b"half")
        await writer.abort()
        await writer.abort()
        await self.assert_newest(store, point(5), _CHUNKS)
        await save(store, point(7), [b"whole"])
        store = await self.reopened(store)
        await self.assert_newest(store, point(7), [b"whole"])

    @contract_test
    async def test_abort_after_publish_has_no_effect(self) -> None:
        """Aborting a published snapshot has no effect."""
        store = await self.opened()
        writer = store.writer(point(5))
        await writer.write(b"state")
        await writer.publish()
        await writer.abort()
        await self.assert_newest(store, point(5), [b"state"])

    @contract_test
    async def test_unpublished_snapshot_is_discarded_on_restart(self) -> None:
        """An unpublished snapshot does not survive a restart."""
        store = await self.opened()
        await save(store, point(5))
        await store.writer(point(6)).write(b"half")
        store = await self.reopened(store)
        await self.assert_newest(store, point(5), _CHUNKS)
        await save(store, point(6), [b"whole"])

    @contract_test
    async def test_second_writer_is_refused(self) -> None:
        """A second writer is refused while the first one is open."""
        store = await self.opened()
        writer = store.writer(point(5))
        self.assertRaises(RuntimeError, store.writer, point(6))
        await writer.abort()
        await save(store, point(6))

    @contract_test
    async def test_older_snapshot_is_refused(self) -> None:
        """A snapshot older than the newest one is refused, and so is one with another term at the same index."""
        store = await self.opened()
        manifest = await save(store, point(5, 2))
        for other in (point(4, 2), point(4, 3), point(5, 3), point(5, 1)):
            self.assertRaises(ValueError, store.writer, other)
            self.assertRaises(ValueError, store.receiver, Manifest(other, manifest.parts))
        self.assertEqual(store.newest(), manifest)

    @contract_test
    async def test_second_snapshot_at_same_position_is_ignored(self) -> None:
        """A second snapshot of the same position, taken or received, changes nothing."""
        store = await self.opened()
        other = await self.opened()
        await save(store, point(5), [b"state"])
        await save(store, point(5), [b"state"])
        await self.transfer(store, other)
        await self.transfer(store, other)
        for each in (store, other):
            await self.assert_newest(await self.reopened(each) if self.durable else each, point(5), [b"state"])

    @contract_test
    async def test_superseded_snapshot_stays_readable_for_open_reader(self) -> None:
        """A snapshot stays readable while it is being read, even if newer ones are published."""
        store = await self.opened()
        await save(store, point(5))
        reader = store.reader()
        self.assertEqual(await reader.next_chunk(), _CHUNKS[0])
        for index in range(6, 10):
            await save(store, point(index), [b"newer"])
        self.assertEqual(await load(reader), list(_CHUNKS[1:]))
        size, digest = reader.manifest.parts[0]
        data = await raw_part(reader, 0, size)
        self.assertEqual(hashlib.sha256(data).digest(), digest)
        reader.close()
        reader.close()
        await self.assert_newest(store, point(9), [b"newer"])

    @contract_test
    async def test_closed_store_refuses_writers(self) -> None:
        """A store can be closed twice, and a closed store refuses writers."""
        store = await self.opened()
        await store.close()
        await store.close()
        self.assertRaises(RuntimeError, store.writer, point(5))

    # Receiving

    async def transfer(self, source: IStateMachineStore, target: IStateMachineStore, step: int = 700_001) -> Manifest:
        """Send the newest snapshot of one store to another.

        :meta private:
        """
        parts = await raw_parts(source)
        newest = source.newest()
        assert newest is not None
        receiver = target.receiver(newest)
        for _ in range(_MANY):
            if receiver.complete:
                break
            part, offset = receiver.position
            await receiver.write(part, offset, parts[part][offset : offset + step])
        return await receiver.publish()

    @contract_test
    async def test_received_snapshot_equals_the_original(self) -> None:
        """A received snapshot equals that of the sender, and is marked as installed, also after a restart."""
        source = await self.opened()
        target = await self.opened()
        sent = await save(source, point(5))
        await save(target, point(2), [b"old"])
        manifest = await self.transfer(source, target)
        self.assertEqual((manifest.point, manifest.parts, manifest.installed), (sent.point, sent.parts, True))
        await self.assert_newest(target, point(5), _CHUNKS)
        target = await self.reopened(target)
        self.assertEqual(target.newest(), manifest)
        await self.assert_newest(target, point(5), _CHUNKS)

    @contract_test
    async def test_receiver_refuses_data_with_wrong_offset_or_length(self) -> None:
        """Data that overlaps, leaves a gap, or is too long is refused, and changes nothing."""
        target = await self.opened()
        (_, manifest, data) = await self.saved(point(5))
        receiver = target.receiver(manifest)
        self.assertEqual((receiver.position, receiver.complete), ((0, 0), False))
        await receiver.write(0, 0, data[:100])
        for part, offset, chunk in (
            (0, 50, data[50:100]),
            (0, 0, data[:100]),
            (0, 150, data[150:200]),
            (1, 0, data[:10]),
            (-1, 100, data[:10]),
            (0, 100, data[100:] + b"more"),
        ):
            await refused(self, ValueError, receiver.write(part, offset, chunk))
        await refused(self, ValueError, receiver.publish())
        self.assertEqual((receiver.position, target.newest()), ((0, 100), None))
        await receiver.write(0, 100, data[100:])
        self.assertTrue(receiver.complete)
        await receiver.publish()
        await self.assert_newest(target, point(5), _CHUNKS)

    @contract_test
    async def test_receiver_refuses_a_damaged_part(self) -> None:
        """A damaged part is refused when it is complete, and has to be sent again."""
        target = await self.opened()
        (_, manifest, data) = await self.saved(point(5))
        receiver = target.receiver(manifest)
        await receiver.write(0, 0, data[:100])
        await refused(self, ValueError, receiver.write(0, 100, data[100:-1] + bytes([data[-1] ^ 1])))
        self.assertEqual((receiver.position, receiver.complete), ((0, 0), False))
        await receiver.write(0, 0, data)
        await receiver.publish()
        await self.assert_newest(target, point(5), _CHUNKS)

    @contract_test
    async def test_receiver_resumes_interrupted_transfer(self) -> None:
        """A second receiver for the same snapshot continues the interrupted transfer."""
        target = await self.opened()
        (_, manifest, data) = await self.saved(point(5))
        await target.receiver(manifest).write(0, 0, data[:1000])
        receiver = target.receiver(Manifest(manifest.point, manifest.parts, manifest.installed))
        self.assertEqual(receiver.position, (0, 1000))
        await receiver.write(0, 1000, data[1000:])
        await receiver.publish()
        await self.assert_newest(target, point(5), _CHUNKS)

    @contract_test
    async def test_transfer_of_another_snapshot_starts_from_the_beginning(self) -> None:
        """The snapshot of another leader starts from the beginning, and the rest of the first one is refused."""
        target = await self.opened()
        (_, manifest, data) = await self.saved(point(5))
        _, other_manifest, other_data = await self.saved(point(6), [b"other"])
        first = target.receiver(manifest)
        await first.write(0, 0, data[:1000])
        second = target.receiver(other_manifest)
        self.assertEqual(second.position, (0, 0))
        await refused(self, ValueError, first.write(0, 1000, data[1000:]))
        await first.abort()
        await second.write(0, 0, other_data)
        await second.publish()
        await self.assert_newest(target, point(6), [b"other"])

    @contract_test
    async def test_aborted_transfer_keeps_old_snapshot(self) -> None:
        """An aborted transfer does not change the old snapshot, and starts from the beginning next time."""
        target = await self.opened()
        (source, manifest, data) = await self.saved(point(5))
        await save(target, point(2), [b"old"])
        receiver = target.receiver(manifest)
        await receiver.write(0, 0, data[:1000])
        await receiver.abort()
        await receiver.abort()
        await self.assert_newest(target, point(2), [b"old"])
        self.assertEqual(target.receiver(manifest).position, (0, 0))
        await self.transfer(source, target)
        await self.assert_newest(target, point(5), _CHUNKS)

    @contract_test
    async def test_partial_transfer_is_discarded_on_restart(self) -> None:
        """After a restart, an interrupted transfer starts again, and the old snapshot stays."""
        target = await self.opened()
        (source, manifest, data) = await self.saved(point(5))
        await save(target, point(2), [b"old"])
        await target.receiver(manifest).write(0, 0, data[:1000])
        target = await self.reopened(target)
        await self.assert_newest(target, point(2), [b"old"])
        self.assertEqual(target.receiver(manifest).position, (0, 0))
        await self.transfer(source, target)
        await self.assert_newest(target, point(5), _CHUNKS)
