"""Snapshot files on a disk that crashes, fails or returns damaged data."""

from __future__ import annotations

import hashlib
import itertools
import random
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.storage.crashes import PowerFailure
from tests.kits.storage.real_disk import OnRealFiles
from tests.kits.storage.snapshots import MEMBERSHIP, NEW, OLD, ROOT, SnapshotTestCase, ignore, point
from zlayer_consensus._encoding import cbor
from zlayer_consensus.errors import ConfigError, StorageCorrupt, StorageFailed, StorageLocked
from zlayer_consensus.raft import LogId, SnapshotPoint
from zlayer_consensus.storage import (
    FileStateMachine,
    InlineExecutor,
    Manifest,
    MemStateMachine,
    decode_manifest,
    encode_manifest,
)
from zlayer_consensus.testing import SimulatedFileSystem


class LayoutTests(SnapshotTestCase):
    """Which files and directories a snapshot store creates, keeps and removes."""

    def test_snapshot_is_a_directory_of_numbered_parts_and_a_manifest(self) -> None:
        """The directory is named after the index and the term of the snapshot's last entry."""
        files = self.make_disk()
        store = self.opened(files)
        manifest = self.save(store, point(5), NEW)
        self.assertEqual(files.list(ROOT), ["5-2", "LOCK"])
        self.assertEqual(files.list(f"{ROOT}/5-2"), ["0", "1", "2", "manifest"])
        self.assertEqual([files.size(f"{ROOT}/5-2/{part}") for part in range(3)], [size for size, _ in manifest.parts])

    def test_parts_do_not_exceed_the_configured_size(self) -> None:
        files = self.make_disk()
        store = self.opened(files, part_bytes=1000)
        manifest = self.save(store, point(5), (b"x" * 100,) * 50)
        self.assertEqual(len(manifest.parts), 6)
        self.assertLessEqual(max(size for size, _ in manifest.parts), 1000)
        self.assertEqual(self.load(store.reader()), (b"x" * 100,) * 50)

    def test_chunks_are_buffered_up_to_the_configured_size(self) -> None:
        files = self.make_disk()
        store = FileStateMachine("/data", {}, ignore, executor=InlineExecutor(), file_system=files, buffer_bytes=250)
        self.done(store.open())
        writer = store.writer(point(5))
        written = []
        for _ in range(6):
            files.operations.clear()
            self.done(writer.write(b"x" * 100))
            written.append(any(operation == "write" for operation, _ in files.operations))
        self.assertEqual(written, [False, False, True] * 2)
        self.done(writer.publish())
        self.assertEqual(self.load(store.reader()), (b"x" * 100,) * 6)
        for wrong in (0, -1):
            self.assertRaises(ConfigError, FileStateMachine, "/data", {}, ignore, reactor=0, buffer_bytes=wrong)

    def test_chunk_that_is_too_large_or_not_bytes_is_refused(self) -> None:
        store = self.opened(self.make_disk())
        writer = store.writer(point(5))
        self.failureResultOf(writer.write(bytes(16 << 20)), ValueError)
        self.failureResultOf(writer.write("text"), TypeError)  # type: ignore[arg-type]
        self.successResultOf(writer.abort())

    def test_only_the_two_newest_snapshots_are_kept(self) -> None:
        files = self.make_disk()
        store = self.opened(files)
        for index in range(1, 6):
            self.save(store, point(index), (b"%d" % index,))
        self.assertEqual(files.list(ROOT), ["4-2", "5-2", "LOCK"])

    def test_snapshot_is_kept_until_its_last_reader_is_closed(self) -> None:
        files = self.make_disk()
        store = self.opened(files)
        self.save(store, point(1), OLD)
        readers = [store.reader(), store.reader()]
        for index in range(2, 6):
            self.save(store, point(index), NEW)
        readers[0].close()
        readers[0].close()
        self.assertEqual(files.list(ROOT), ["1-2", "4-2", "5-2", "LOCK"])
        self.assertEqual(self.load(readers[1]), OLD)
        self.assertEqual(files.list(ROOT), ["4-2", "5-2", "LOCK"])

    def test_snapshot_directory_is_locked_against_a_second_store(self) -> None:
        """Two stores would remove each other's unfinished snapshots."""
        files = self.make_disk()
        store = self.opened(files)
        self.failureResultOf(self.store(files).open(), StorageLocked)
        self.successResultOf(store.close())
        self.opened(files)

    def test_failed_open_releases_the_lock(self) -> None:
        files = self.make_disk()
        for operation in ("mkdir", "sync_dir", "lock", "list"):
            files.fail(operation)
            store = self.store(files)
            self.failureResultOf(store.open(), StorageFailed)
            self.successResultOf(store.open())
            self.successResultOf(store.close())

    def test_received_snapshot_is_named_after_its_index_and_term_which_must_be_in_range(self) -> None:
        """A peer must not be able to choose an arbitrary file name."""
        source = MemStateMachine({}, ignore)
        self.successResultOf(source.open())
        manifest = self.save(source, point(5), NEW)
        files = self.make_disk()
        store = self.opened(files)
        receiver = store.receiver(manifest)
        self.successResultOf(receiver.write(0, 0, self.raw(source)[0]))
        self.successResultOf(receiver.publish())
        self.assertEqual(files.list(f"{ROOT}/5-2"), ["0", "manifest"])
        for position in (LogId(2, 0), LogId(2, -5), LogId(-1, 5), LogId(2, 1 << 63)):
            at = SnapshotPoint(position, MEMBERSHIP)
            self.assertRaises(ValueError, store.receiver, Manifest(at, ()))
            self.assertRaises(ValueError, store.writer, at)

    def test_file_and_memory_stores_accept_snapshots_from_each_other(self) -> None:
        """The parts are the wire format, so they must be the same for every kind of store."""
        stores = [self.opened(self.make_disk()), MemStateMachine({}, ignore), MemStateMachine({}, ignore)]
        self.successResultOf(stores[1].open())
        self.successResultOf(stores[2].open())
        stores.append(self.opened(self.make_disk()))
        self.save(stores[0], point(5), NEW)
        for source, target in itertools.pairwise(stores):
            newest = source.newest()
            assert newest is not None
            receiver = target.receiver(newest)
            for part, data in enumerate(self.raw(source)):
                self.successResultOf(receiver.write(part, 0, data))
            self.successResultOf(receiver.publish())
            self.assertEqual(self.load(target.reader()), NEW)

    def test_received_part_with_invalid_framing_is_refused_although_its_digest_matches(self) -> None:
        """A sender that uses another format must not leave a snapshot that cannot be loaded."""
        data = b"not framed at all"
        manifest = Manifest(point(5), ((len(data), hashlib.sha256(data).digest()),))
        memory = MemStateMachine({}, ignore)
        self.successResultOf(memory.open())
        for store in (memory, self.opened(self.make_disk())):
            receiver = store.receiver(manifest)
            self.failureResultOf(receiver.write(0, 0, data), ValueError)
            self.assertEqual(receiver.position, (0, 0))

    def test_failure_to_remove_an_old_snapshot_does_not_stop_the_store(self) -> None:
        files = self.make_disk()
        store = self.opened(files)
        self.save(store, point(1), OLD)
        self.save(store, point(2), OLD)
        files.fail("remove")
        self.save(store, point(3), NEW)
        self.assertEqual(self.load(store.reader()), NEW)
        self.save(store, point(4), NEW)
        self.assertEqual([name for name in files.list(ROOT) if not name.endswith(".tmp")], ["3-2", "4-2", "LOCK"])
        self.successResultOf(store.close())
        self.successResultOf(self.opened(files).tidy())
        self.assertEqual(files.list(ROOT), ["3-2", "4-2", "LOCK"])


class RemovalTests(SnapshotTestCase):
    def test_tidying_removes_a_plain_file_with_a_temporary_name(self) -> None:
        """The store only creates directories with such names, but a stray file must not prevent a start."""
        files = self.make_disk()
        self.successResultOf(self.opened(files).close())
        files.create(f"{ROOT}/x.tmp").close()
        self.successResultOf(self.opened(files).tidy())
        self.assertEqual(files.list(ROOT), ["LOCK"])

    def test_leftovers_and_surplus_snapshots_stay_until_the_store_needs_space(self) -> None:
        """Nobody calls ``tidy`` if the store is inside a wrapper."""
        for use, left in (
            (lambda store: self.successResultOf(store.reclaim()), "2-2"),
            (lambda store: self.save(store, point(3), NEW), "3-2"),
        ):
            files = self.make_disk()
            store = self.opened(files)
            self.save(store, point(1), OLD)
            self.save(store, point(2), OLD)
            self.successResultOf(store.close())
            files.mkdir(f"{ROOT}/9-2.0.tmp")

            store = self.opened(files, keep=1)
            self.assertEqual(self.load(store.reader()), OLD)
            self.assertEqual(files.list(ROOT), ["1-2", "2-2", "9-2.0.tmp", "LOCK"])
            use(store)
            self.assertEqual(files.list(ROOT), [left, "LOCK"])

    def test_crash_while_removing_a_snapshot_leaves_no_incomplete_snapshot(self) -> None:
        """A directory that still has the name of a snapshot has all of its files (J-90)."""
        files = self.make_disk()
        store = self.opened(files)
        for index in (1, 2):
            self.save(store, point(index), OLD)
        removed: list[str] = []

        def before(operation: str, path: str) -> None:
            if operation == "remove":
                removed.append(path)
                if len(removed) >= 3:
                    raise PowerFailure

        files.before = before
        with self.assertRaises(PowerFailure):
            self.save(store, point(9), NEW)
        for seed in range(20):
            crashed = files.crash(random.Random(seed))
            for name in crashed.list(ROOT):
                if not name.endswith(".tmp") and name != "LOCK":
                    self.assertIn(crashed.list(f"{ROOT}/{name}"), (["0", "manifest"], ["0", "1", "2", "manifest"]))
            content = self.content(crashed)
            assert content is not None
            self.assertEqual((content[0].point, content[1]), (point(9), NEW))


class FaultTests(SnapshotTestCase):
    """Any file operation can fail. The failure is reported, and the old snapshot remains."""

    def test_previous_snapshot_is_kept_if_any_file_operation_of_a_new_one_fails(self) -> None:
        """Whichever call fails, the store raises StorageFailed and can still load the previous snapshot (S-15)."""
        for operation in ("mkdir", "create", "write", "sync", "sync_dir", "rename"):
            for nth in range(1, 100):
                files = self.make_disk()
                store = self.opened(files)
                self.save(store, point(1), OLD)
                files.fail(operation, nth)
                writer = store.writer(point(2))
                for chunk in NEW:
                    self.successResultOf(writer.write(chunk))
                result = self.settled(writer.publish())
                if isinstance(result, Manifest):
                    break
                result.trap(StorageFailed)
                self.successResultOf(writer.abort())
                newest = store.newest()
                assert newest is not None
                self.assertEqual((newest.point, self.load(store.reader())), (point(1), OLD))
                content = self.content(files.crash())
                assert content is not None
                self.assertIn(content[0].point, (point(1), point(2)))
            else:
                self.fail("never succeeded")

    def test_temporary_files_that_cannot_be_removed_do_not_block_new_snapshots(self) -> None:
        """A retry at the same log position must not collide with the files that a failed attempt left behind."""
        files = self.make_disk()
        store = self.opened(files)
        for at in (1, 1, 2):
            writer = store.writer(point(at))
            for chunk in NEW:
                self.successResultOf(writer.write(chunk))
            files.fail("sync")
            self.failureResultOf(writer.publish(), StorageFailed)
            files.fail("remove")
            self.failureResultOf(writer.abort(), StorageFailed)
            self.successResultOf(writer.abort())
        manifest = self.save(store, point(2), NEW)
        receiver = store.receiver(Manifest(point(3), manifest.parts))
        self.successResultOf(receiver.write(0, 0, b"x"))
        files.fail("remove")
        self.failureResultOf(receiver.abort(), StorageFailed)
        self.assertEqual(store.receiver(Manifest(point(3), manifest.parts)).position, (0, 0))
        content = self.content(files.crash(process_only=True))
        assert content is not None
        self.assertEqual(content[1], NEW)


class DamageTests(SnapshotTestCase):
    """Damage is reported with its file.

    The store never falls back to no snapshot or an older one (J-89, J-90, S-16).
    """

    def setUp(self) -> None:
        self.files = self.make_disk()
        store = self.opened(self.files)
        self.save(store, point(1), OLD)
        self.save(store, point(2), NEW)
        self.successResultOf(store.close())
        self.directory = f"{ROOT}/2-2"

    def assert_refused(self, files: SimulatedFileSystem, path: str) -> StorageCorrupt:
        """Assert that opening or loading fails with an error that names the file, and return the error."""
        store = self.store(files)
        files.operations.clear()
        result = self.settled(store.open())
        if isinstance(result, Manifest):
            error = self.load_error(store)
        else:
            changes = {"create", "write", "rename", "remove"}
            self.assertEqual([each for each in files.operations if each[0] in changes], [])
            result.trap(StorageCorrupt)
            error = result.value
        self.assertEqual(error.path, path)
        return error

    def load_error(self, store: FileStateMachine) -> StorageCorrupt:
        with self.assertRaises(StorageCorrupt) as caught:
            self.load(store.reader())
        transfer = store.reader()
        raw = [self.settled(transfer.read(part, 0, size)) for part, (size, _) in enumerate(transfer.manifest.parts)]
        [failure] = [each for each in raw if not isinstance(each, bytes)]
        failure.trap(StorageCorrupt)
        error: StorageCorrupt = caught.exception
        self.assertEqual(failure.value.path, error.path)
        return error

    @pytest.mark.slow
    def test_snapshot_with_any_flipped_byte_is_refused(self) -> None:
        """One bit is flipped in each byte of the manifest and the parts. Reading for a transfer fails too."""
        for name in self.files.list(self.directory):
            path = f"{self.directory}/{name}"
            size = self.files.size(path)
            for offset in range(0, size, self.stride):
                files = self.files.crash("all")
                [byte] = files.read(path, offset, 1)
                files.corrupt(path, offset, bytes([byte ^ (1 << offset % 8)]))
                error = self.assert_refused(files, path)
                self.assertTrue(0 <= error.offset <= size, f"{path}: {error.offset}")

    @pytest.mark.slow
    def test_snapshot_truncated_at_any_length_is_refused(self) -> None:
        for name in self.files.list(self.directory):
            path = f"{self.directory}/{name}"
            for size in range(0, self.files.size(path), self.stride):
                files = self.files.crash("all")
                files.truncate(path, size)
                self.assert_refused(files, path)

    def test_snapshot_with_appended_bytes_is_refused(self) -> None:
        for name in self.files.list(self.directory):
            path = f"{self.directory}/{name}"
            files = self.files.crash("all")
            file = files.open(path)
            file.write(files.size(path), b"\x00")
            file.sync()
            self.assert_refused(files, path)

    def test_snapshot_with_a_missing_file_is_refused(self) -> None:
        """The store must neither fall back to the older snapshot nor start empty (J-90)."""
        for name in self.files.list(self.directory):
            files = self.files.crash("all")
            files.remove(f"{self.directory}/{name}")
            self.assert_refused(files, f"{self.directory}/{name}")

    def test_snapshot_with_swapped_parts_is_refused(self) -> None:
        """Each part is valid, but has the name of the other (S-05)."""
        chunks = (b"a" * 300, b"b" * 300)
        files = self.make_disk()
        store = self.opened(files)
        self.save(store, point(5), chunks)
        self.successResultOf(store.close())
        files.rename(f"{ROOT}/5-2/0", f"{ROOT}/5-2/x")
        files.rename(f"{ROOT}/5-2/1", f"{ROOT}/5-2/0")
        files.rename(f"{ROOT}/5-2/x", f"{ROOT}/5-2/1")
        store = self.opened(files)
        error = self.failureResultOf(store.reader().next_chunk(), StorageCorrupt).value
        self.assertEqual(error.path, f"{ROOT}/5-2/0")

    def test_snapshot_whose_directory_name_differs_from_its_manifest_is_refused(self) -> None:
        self.files.rename(self.directory, f"{ROOT}/7-2")
        error = self.assert_refused(self.files, f"{ROOT}/7-2/manifest")
        self.assertIn("2-2", error.reason)

    def test_directory_with_an_invalid_name_is_refused(self) -> None:
        for name in ("2-2.bak", "02-2", "2", "2-2-2", "-2-2", "0-0", "current"):
            files = self.files.crash("all")
            files.rename(self.directory, f"{ROOT}/{name}")
            self.assert_refused(files, f"{ROOT}/{name}")

    def test_newer_format_is_reported_as_unsupported(self) -> None:
        """The snapshot of a later release is not damaged, and the error says so (S-25)."""
        from zlayer_consensus.storage._snapshots import format as format_module

        path = f"{self.directory}/manifest"
        newest = self.opened(self.files.crash("all")).newest()
        assert newest is not None
        self.patch(format_module, "_FORMAT", 2)
        sealed = format_module.seal_manifest(newest)
        self.patch(format_module, "_FORMAT", 1)
        self.files.corrupt(path, 0, sealed)
        self.assertIn("format 2 is not supported", self.assert_refused(self.files, path).reason)

    def test_older_snapshot_is_used_after_the_operator_removes_the_newest(self) -> None:
        """The store never falls back by itself, so the operator must delete a damaged snapshot (S-16)."""
        for name in self.files.list(self.directory):
            self.files.remove(f"{self.directory}/{name}")
        self.files.remove(self.directory)
        content = self.content(self.files)
        assert content is not None
        self.assertEqual((content[0].point, content[1]), (point(1), OLD))

    def test_reader_detects_a_part_truncated_after_verification(self) -> None:
        """A short part must not be sent as if it were complete."""
        store = self.opened(self.files)
        reader = store.reader()
        size, _ = reader.manifest.parts[1]
        self.successResultOf(reader.read(1, 0, 10))
        self.files.truncate(f"{self.directory}/1", size - 5)
        self.failureResultOf(reader.read(1, 0, size), StorageCorrupt)

    def test_read_error_is_not_reported_as_corruption(self) -> None:
        store = self.opened(self.files)
        self.files.fail("read")
        self.failureResultOf(store.reader().next_chunk(), StorageFailed)


class OnRealSnapshots(OnRealFiles):
    """On the real file system, only a sample of the bytes is damaged."""

    stride = 53


class RealLayoutTests(OnRealSnapshots, LayoutTests):
    """The same tests on the real file system (S-20)."""


class RealFaultTests(OnRealSnapshots, FaultTests):
    """The same tests on the real file system, with injected failures (S-12, S-15)."""


class RealDamageTests(OnRealSnapshots, DamageTests):
    """The same tests on the real file system (S-05, S-16, S-25, J-89, J-90)."""


class ManifestTests(SynchronousTestCase):
    def manifest(self) -> Manifest:
        return Manifest(point(5), ((400, b"d" * 32), (8, b"e" * 32)), installed=True)

    def test_manifest_that_violates_the_schema_is_refused(self) -> None:
        """Every key must be known and present, and every value must have the right type and range (A-18)."""
        good = cbor.loads(encode_manifest(self.manifest()))
        changes: list[dict[str, Any]] = [{name: None} for name in good]
        changes += [{"more": 1}, {"format": 2}, {"format": True}, {"format": "1"}]
        changes += [{"index": 0}, {"index": -1}, {"index": 1 << 62}, {"index": True}, {"index": 5.0}]
        changes += [
            {"term": -1},
            {"term": 1 << 62},
            {"time_ms": -1},
            {"time_ms": 1 << 63},
            {"elapsed_ms": -1},
            {"elapsed_ms": 1 << 63},
            {"installed": 1},
        ]
        wrong_parts: tuple[Any, ...] = (
            {},
            [1],
            [[400]],
            [[400, b"d" * 32, 1]],
            [[400, b"d" * 31]],
            [[400, "d" * 32]],
            [[7, b"d" * 32]],
            [[0, b"d" * 32]],
            [[-1, b"d" * 32]],
            [[1 << 27, b"d" * 32]],
            [[8, b"d" * 32]] * ((1 << 13) + 1),
        )
        changes += [{"parts": parts} for parts in wrong_parts]
        changes += [{"membership": {}}, {"membership": {**good["membership"], "voters": [99]}}]
        for change in changes:
            self.assertRaises(ValueError, decode_manifest, cbor.dumps({**good, **change}))
        for name in good:
            self.assertRaises(ValueError, decode_manifest, cbor.dumps({k: v for k, v in good.items() if k != name}))
        for data in (b"", b"\x80", encode_manifest(self.manifest()) + b"\x00", encode_manifest(self.manifest())[:-1]):
            self.assertRaises(ValueError, decode_manifest, data)

    def test_manifest_error_names_the_invalid_key_or_the_newer_format(self) -> None:
        good = cbor.loads(encode_manifest(self.manifest()))
        for change, expected in (({"time_ms": -1}, "manifest.time_ms"), ({"format": 2, "new": 1}, "format 2 is not")):
            self.assertIn(expected, str(self.assertRaises(ValueError, decode_manifest, cbor.dumps(good | change))))

    def test_manifest_with_non_canonical_encoding_is_refused(self) -> None:
        """A transfer is identified by the digest of its manifest, so each manifest must have one encoding."""
        good = cbor.loads(encode_manifest(self.manifest()))
        reordered = cbor.dumps(dict(reversed(good.items())), canonical=False)
        self.assertNotEqual(reordered, encode_manifest(self.manifest()))
        self.assertRaises(ValueError, decode_manifest, reordered)
