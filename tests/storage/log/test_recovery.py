"""Recovery of the file log store from crashes and damage, as specified in docs/internals/storage-format.rst."""

from __future__ import annotations

import random
import shutil
from unittest import mock
from zlib import crc32

import pytest
from twisted.logger import ILogObserver, LogEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.storage.log_store import (
    DIRECTORY,
    SMALL,
    WAL,
    append,
    content,
    copied,
    entries,
    entry,
    log_on,
    opened,
    records,
    result,
    segments,
    store,
)
from tests.kits.storage.real_disk import OnRealFiles
from zlayer_consensus.errors import StorageCorrupt, StorageError, WrongIdentity
from zlayer_consensus.raft import Entry, HardState, LogId, LogWrite, RecoveredState
from zlayer_consensus.storage import FileLogStore, IFileSystem, InlineExecutor
from zlayer_consensus.storage._log.record import (
    BATCH,
    RECORD_HEADER,
    SECTOR,
    Truncate,
    encode_batch,
    encode_operation,
    encode_record,
)
from zlayer_consensus.storage._log.segment import SEGMENT_HEADER, decode_header, encode_header, segment_name
from zlayer_consensus.storage._log.verify import full_replay
from zlayer_consensus.storage._offline.inspect_log import ReadOnlyFileSystem, examine_log
from zlayer_consensus.testing import SimulatedFileSystem


def files(disk: SimulatedFileSystem, path: str = DIRECTORY) -> dict[str, bytes]:
    """Read every file below a directory, except ``LOCK``."""
    found = {}
    for name in disk.list(path):
        inside = f"{path}/{name}"
        if name in ("wal", "quarantine"):
            found.update(files(disk, inside))
        elif name != "LOCK":
            found[inside] = disk.read(inside, 0, disk.size(inside))
    return found


def state(log: FileLogStore, start: RecoveredState) -> tuple[object, ...]:
    return start.hard_state, start.purged, start.last, start.terms, start.configs, content(log, start)


class DamageTestCase(SynchronousTestCase):
    def make_disk(self) -> SimulatedFileSystem:
        return SimulatedFileSystem()

    def assert_refused(self, disk: SimulatedFileSystem) -> StorageCorrupt:
        """Assert that opening a damaged log fails and changes no file, and return the error."""
        disk = copied(disk)
        before = files(disk)
        error: StorageCorrupt = self.assertRaises(StorageCorrupt, result, store(disk).open())
        self.assertEqual(before, files(disk))
        self.assertIn(error.path, str(error))
        return error


class RecoveryTests(DamageTestCase):
    """The log has 60 entries in one segment. Its last record is large, and no empty record follows it."""

    def setUp(self) -> None:
        self.disk = self.make_disk()
        log, _ = opened(self.disk, segment_bytes=256 << 10)
        for first in range(1, 50, 10):
            append(log, first, first + 9)
        result(log.write(LogWrite(entries=entries(51, 60, term=2), hard_state=HardState(2, 1, 50))))
        self.log = log
        self.path = segments(self.disk)[0]
        self.records = records(self.disk, self.path)
        self.last = self.records[-1]

    def clear(self, disk: SimulatedFileSystem, *sectors: int) -> None:
        """Zero sectors of the last record, as if they had never been written."""
        for sector in sectors:
            disk.corrupt(self.path, self.last.position + sector * SECTOR, bytes(SECTOR))

    def test_torn_last_record_is_moved_to_quarantine(self) -> None:
        """Whichever sectors are missing, the store saves the remains, logs a warning, and continues (S-01)."""
        count = self.last.size // SECTOR
        self.assertGreater(count, 3)
        for missing in ((0,), (1,), (count - 1,), (0, count - 1), (1, 2), tuple(range(1, count))):
            disk = copied(self.disk)
            self.clear(disk, *missing)
            remains = disk.read(self.path, self.last.position, self.last.size)
            events: list[LogEvent] = []
            observer: ILogObserver = events.append  # type: ignore[assignment]
            globalLogPublisher.addObserver(observer)
            log, start = opened(disk)
            result(log.save_run_ids({}))
            globalLogPublisher.removeObserver(observer)
            self.assertEqual(list(entries(1, 50)), content(log, start))
            self.assertEqual(HardState(), start.hard_state)
            warnings = [event["text"] for event in events if "text" in event]
            self.assertEqual(1, len(warnings))
            self.assertIn(f"offset {self.last.position}", warnings[0])
            kept = [data for path, data in files(disk).items() if "quarantine" in path]
            self.assertEqual([remains.rstrip(b"\0")], [data.rstrip(b"\0") for data in kept])
            append(log, 51, 55, term=3)
            self.assertEqual(LogId(3, 55), opened(disk.crash("none"))[1].last)

    def test_log_that_is_only_read_keeps_the_remains_of_a_crash(self) -> None:
        """Its node may still refuse it. Neither a torn record nor a missing empty record is repaired."""
        for missing in ((), (1,)):
            disk = copied(self.disk)
            self.clear(disk, *missing)
            disk.create(f"{WAL}/00000000000000ff.tmp").close()
            disk.remove(f"{WAL}/reserve")
            before = files(disk)
            with log_on(disk) as (log, start):
                self.assertEqual(50 if missing else 60, len(content(log, start)))
            self.assertEqual(before, files(disk))

    def test_first_write_repairs_a_torn_record(self) -> None:
        """The new record is shorter, so remains of the old one would follow it as garbage."""
        disk = copied(self.disk)
        self.clear(disk, 1)
        log, _ = opened(disk)
        append(log, 51, 51, term=3)
        with log_on(disk.crash("none")) as (_, start):
            self.assertEqual(LogId(3, 51), start.last)
        self.assertEqual(1, len([path for path in files(disk) if "quarantine" in path]))

    def test_garbage_in_the_last_record_is_reported_as_corruption(self) -> None:
        """Every sector was written, so the record was once complete and may have been acknowledged (S-02)."""
        for offset in (3, 20, 50, 70, SECTOR + 5, self.last.size - 1, self.last.size - SECTOR):
            disk = copied(self.disk)
            disk.corrupt(self.path, self.last.position + offset, b"\xee")
            error = self.assert_refused(disk)
            # Without its header, the record may have replaced any uncommitted entry, and none is known to be committed.
            first = 1 if offset < RECORD_HEADER else 51
            self.assertEqual((self.path, self.last.position, first), (error.path, error.offset, error.first_index))

    def test_error_names_the_entries_that_a_damaged_record_may_have_replaced(self) -> None:
        """If the record's header is damaged, the range starts after the last known commit (S-05)."""
        disk = SimulatedFileSystem()
        log, _ = opened(disk)
        append(log, 1, 10)
        result(log.write(LogWrite(hard_state=HardState(1, 0, 6))))
        result(log.write(LogWrite(truncate_after=7, entries=entries(8, 12, 2))))
        append(log, 13, 14, 2)
        [path] = segments(disk)
        damaged = next(each for each in records(disk, path) if each.entries and each.last == 12)
        for offset, first, last in ((4, 7, None), (RECORD_HEADER + 5, 8, 12)):
            copy = copied(disk)
            copy.corrupt(path, damaged.position + offset, b"\xee")
            error = self.assert_refused(copy)
            self.assertEqual((first, last), (error.first_index, error.last_index))
        copy = copied(disk)
        copy.corrupt(path, damaged.position, bytes(damaged.size))
        error = self.assert_refused(copy)
        self.assertEqual((7, 12), (error.first_index, error.last_index))

    @pytest.mark.slow
    def test_damaged_record_length_is_detected_before_it_is_used(self) -> None:
        """The header has its own checksum, so the store never tries to read a garbage length (S-03)."""
        for record in (self.records[1], self.last):
            length = self.disk.read(self.path, record.position + 8, 4)
            flipped = [bytearray(length) for _ in range(32)]
            for bit, each in enumerate(flipped):
                each[bit // 8] ^= 1 << bit % 8
            for bad in (b"\xff\xff\xff\x7f", *map(bytes, flipped)):
                disk = copied(self.disk)
                disk.corrupt(self.path, record.position + 8, bad)
                with mock.patch.object(disk, "read", wraps=disk.read) as read:
                    error: StorageCorrupt = self.assertRaises(StorageCorrupt, result, store(disk).open())
                self.assertIn("header", error.reason)
                self.assertEqual((self.path, record.position), (error.path, error.offset))
                self.assertLessEqual(max(call.args[2] for call in read.call_args_list), 1 << 20)

    @pytest.mark.slow
    def test_damage_before_a_valid_record_is_reported_as_corruption(self) -> None:
        """Only the last record can be torn, so zeroed sectors in an earlier one mean lost data (S-02, S-04)."""
        for record in self.records[:-1]:
            for sectors in ((0,), (1,), (0, 1, 2), tuple(range(record.size // SECTOR))):
                disk = copied(self.disk)
                for sector in sectors:
                    disk.corrupt(self.path, record.position + sector * SECTOR, bytes(SECTOR))
                error = self.assert_refused(disk)
                first = 1 if 0 in sectors else record.first
                self.assertEqual((self.path, record.position, first), (error.path, error.offset, error.first_index))

    def test_lost_sector_after_a_clean_stop_is_not_taken_for_a_torn_write(self) -> None:
        """The empty record at the end proves that the record before it was durable."""
        result(self.log.close())
        for sector in range(self.last.size // SECTOR):
            disk = copied(self.disk)
            self.clear(disk, sector)
            self.assert_refused(disk)

    def test_damage_in_a_payload_of_zeros_is_not_taken_for_a_torn_write(self) -> None:
        """Zeros in an entry must not look like unwritten sectors, or recovery would drop a damaged last record."""
        result(self.log.write(LogWrite(entries=(Entry.make(61, 2, 1, bytes(4000)),))))
        last = records(self.disk, self.path)[-1]
        for offset in (100, 1000, 3000, last.size - SECTOR):
            disk = copied(self.disk)
            disk.corrupt(self.path, last.position + offset, b"\x01")
            self.assert_refused(disk)

    def test_valid_record_at_the_wrong_offset_is_reported_as_corruption(self) -> None:
        """A faulty disk may put a write on top of another record, or after the end of the log (S-05)."""
        record = self.disk.read(self.path, self.records[1].position, self.records[1].size)
        disk = copied(self.disk)
        disk.corrupt(self.path, self.records[2].position, record)
        self.assert_refused(disk)
        disk = copied(self.disk)
        disk.corrupt(self.path, self.last.position + self.last.size, record)
        self.assertIn("offset", self.assert_refused(disk).reason)

    def test_truncated_segment_file_is_refused(self) -> None:
        """A segment is preallocated at its full size, so no crash can shorten it."""
        disk = copied(self.disk)
        disk.truncate(self.path, self.last.position + 700)
        self.assert_refused(disk)
        disk = copied(self.disk)
        disk.truncate(self.path, 0)
        self.assert_refused(disk)

    def test_damaged_segment_header_is_refused(self) -> None:
        """The header holds the term and the vote (S-18)."""
        disk = copied(self.disk)
        disk.corrupt(self.path, 130, b"\xee")
        self.assertEqual((self.path, 0), (self.assert_refused(disk).path, self.assert_refused(disk).offset))

    def craft(self, payload: bytes, first: int, last: int, count: int) -> SimulatedFileSystem:
        """Append a well-formed record that no correct store would write."""
        disk = copied(self.disk)
        salt = decode_header(disk.read(self.path, 0, SEGMENT_HEADER)).salt
        end = self.last.position + self.last.size
        record, _ = encode_record(BATCH, payload, count, first, last, end, salt, self.last.chain)
        disk.corrupt(self.path, end, record)
        return disk

    def test_recovery_refuses_a_record_that_truncates_committed_entries(self) -> None:
        """Committed entries are never removed, so the record is corrupt although its checksums match (H-25)."""
        error = self.assert_refused(self.craft(encode_operation(Truncate(49)), 50, 49, 0))
        self.assertIn("would remove committed entries", error.reason)

    def test_recovery_refuses_an_index_gap_a_decreasing_term_or_a_wrong_entry_count(self) -> None:
        """No correct store writes such a record, so it is corrupt although its checksums match (H-35, S-08, J-100)."""
        for made, count in ((entries(62, 63, term=2), 2), (entries(61, 62, term=1), 2), (entries(61, 62, term=2), 3)):
            payload = b"".join(encode_batch(made)[1])
            self.assert_refused(self.craft(payload, made[0].index, made[-1].index, count))


class SegmentFileTests(DamageTestCase):
    """The log has several segments."""

    def setUp(self) -> None:
        self.disk = self.make_disk()
        self.log, _ = opened(self.disk)
        for first in range(1, 400, 10):
            append(self.log, first, first + 9)
        result(self.log.write(LogWrite(hard_state=HardState(3, 2, 350))))
        self.paths = segments(self.disk)
        self.assertGreater(len(self.paths), 5)

    def test_missing_last_segment_is_detected(self) -> None:
        """The last remaining segment is sealed, which shows that another one must follow it (S-07)."""
        disk = copied(self.disk)
        disk.remove(self.paths[-1])
        disk.sync_dir(WAL)
        error = self.assert_refused(disk)
        self.assertEqual(self.paths[-2], error.path)
        self.assertIn("must follow", error.reason)

    def test_missing_first_or_middle_segment_is_detected(self) -> None:
        """Only a purge may remove a segment (S-08)."""
        for missing in (0, 2, len(self.paths) - 2):
            disk = copied(self.disk)
            disk.remove(self.paths[missing])
            disk.sync_dir(WAL)
            error = self.assert_refused(disk)
            self.assertIn(f"segment {missing + 1}, which must come before, is missing", error.reason)
            self.assertEqual(1, error.first_index)

    def test_log_without_segments_is_not_taken_for_an_empty_log(self) -> None:
        """The identity file shows that the log was created (S-18)."""
        disk = copied(self.disk)
        for path in self.paths:
            disk.remove(path)
        disk.sync_dir(WAL)
        self.assertIn("missing", self.assert_refused(disk).reason)

    def test_missing_wal_directory_is_not_taken_for_an_empty_log(self) -> None:
        """A node that started empty would have forgotten its vote and its acknowledged entries (S-18)."""
        directory = self.mktemp()
        first = FileLogStore(directory, 1, executor=InlineExecutor())
        self.successResultOf(first.open())
        self.successResultOf(first.close())
        shutil.rmtree(f"{directory}/wal")
        failed = FileLogStore(directory, 1, executor=InlineExecutor())
        error = self.failureResultOf(failed.open(), StorageCorrupt).value
        self.successResultOf(failed.close())
        self.assertIn("missing", error.reason)

    def test_segments_without_an_identity_file_are_refused(self) -> None:
        """A node must never start empty in a directory that has data (S-19)."""
        disk = copied(self.disk)
        disk.remove(f"{DIRECTORY}/identity")
        disk.sync_dir(DIRECTORY)
        self.assertEqual(f"{DIRECTORY}/identity", self.assert_refused(disk).path)

    def test_damaged_seal_is_refused(self) -> None:
        """The error names the segment and the offset of the seal (J-100)."""
        for path in self.paths[:-1]:
            disk = copied(self.disk)
            seal = records(disk, path)[-1]
            disk.corrupt(path, seal.position + 80, b"\xee")
            error = self.assert_refused(disk)
            self.assertEqual((path, seal.position), (error.path, error.offset))

    def test_damage_in_a_sealed_segment_is_detected_when_it_is_read(self) -> None:
        """Every read verifies the entries.

        The store stops, and the error names file, offset and entries (S-02, S-13).
        """
        disk = copied(self.disk)
        record = records(disk, self.paths[1])[1]
        disk.corrupt(self.paths[1], record.position + 100, b"\xee")
        log, start = opened(disk)
        self.assertEqual(400, start.last.index)
        error = self.assertRaises(StorageCorrupt, result, log.read(record.first, record.last, 1 << 20))
        self.assertEqual((self.paths[1], record.position), (error.path, error.offset))
        self.assertEqual((record.first, record.last), (error.first_index, error.last_index))
        self.assertRaises(StorageCorrupt, result, log.write(LogWrite(entries=entries(401, 401))))

    def test_segment_from_another_data_directory_is_refused(self) -> None:
        """The other directory has the same node id, but another incarnation (S-09)."""
        other = self.make_disk()
        log, _ = opened(other, random_bytes=random.Random("another").randbytes)
        for first in range(1, 400, 10):
            append(log, first, first + 9)
        disk = copied(self.disk)
        disk.corrupt(self.paths[2], 0, other.read(self.paths[2], 0, SMALL))
        error = self.assertRaises(WrongIdentity, result, store(disk).open())
        self.assertEqual((self.paths[2], "incarnation"), (error.path, error.field))

    def test_segment_with_the_content_of_another_segment_is_refused(self) -> None:
        """The copied header is valid, but does not match the name of the file (S-05)."""
        disk = copied(self.disk)
        disk.corrupt(self.paths[2], 0, disk.read(self.paths[3], 0, SMALL))
        self.assertEqual(self.paths[2], self.assert_refused(disk).path)

    def test_segment_that_does_not_continue_the_previous_one_is_refused(self) -> None:
        """A segment from a diverged copy of the directory has a valid header, but does not match its predecessor."""
        before, header = (decode_header(self.disk.read(path, 0, SEGMENT_HEADER)) for path in self.paths[1:3])
        for changed in (
            header._replace(previous_end=header.previous_end - RECORD_HEADER),
            header._replace(chain=header.chain ^ 1),
            header._replace(last=header.last._replace(term=header.last.term + 1)),
        ):
            disk = copied(self.disk)
            disk.corrupt(self.paths[2], 0, encode_header(changed))
            self.assertEqual(self.paths[1], self.assert_refused(disk).path)
            self.assertRaises(StorageCorrupt, full_replay, disk, self.paths[1], before, changed, None)
        full_replay(self.disk, self.paths[1], before, header, None)

    def test_two_segments_with_the_same_number_are_refused(self) -> None:
        disk = copied(self.disk)
        seq = decode_header(disk.read(self.paths[1], 0, SEGMENT_HEADER)).seq
        disk.rename(self.paths[2], f"{WAL}/{segment_name(seq, 399)}")
        disk.sync_dir(WAL)
        self.assertIn(f"there is another segment {seq}", str(self.assert_refused(disk)))

    def test_stale_content_of_a_reused_segment_file_is_reported_as_corruption(self) -> None:
        """If writes are lost, some or all of the file's earlier content shows through (S-06)."""
        earlier = self.disk.read(self.paths[1], SEGMENT_HEADER, SMALL - SEGMENT_HEADER)
        there = records(self.disk, self.paths[-1])
        end = there[-1].position + there[-1].size
        for offset in (SEGMENT_HEADER, there[-1].position, end):
            disk = copied(self.disk)
            disk.corrupt(self.paths[-1], offset, earlier[: SMALL - offset])
            error = self.assert_refused(disk)
            self.assertEqual((self.paths[-1], offset), (error.path, error.offset))

    def test_newer_format_is_refused_with_a_version_error(self) -> None:
        """A segment that a later release wrote is intact, and must not be reported as damaged (S-25)."""
        disk = copied(self.disk)
        header = decode_header(disk.read(self.paths[-1], 0, SEGMENT_HEADER))
        with_version = self.patched_version(encode_header(header))
        disk.corrupt(self.paths[-1], 0, with_version)
        error = self.assertRaises(WrongIdentity, result, store(disk).open())
        self.assertEqual(("format version", "1", "2"), (error.field, error.expected, error.found))

    def patched_version(self, data: bytes) -> bytes:
        head = data[:8] + (2).to_bytes(2, "little") + data[10:12]
        check = crc32(data[16:], crc32(head + bytes(4)))
        return head + check.to_bytes(4, "little") + data[16:]

    @pytest.mark.slow
    def test_leftovers_of_an_interrupted_purge_are_removed(self) -> None:
        """Any of the purged files may still exist after a crash (S-26)."""
        for leftovers in ((0,), (1,), (0, 2), (0, 1, 2)):
            disk = copied(self.disk)
            kept = {path: disk.read(path, 0, SMALL) for path in self.paths}
            log, _ = opened(disk)
            result(log.purge(LogId(1, 200)))
            gone = [path for path in self.paths if path not in segments(disk)]
            self.assertGreater(len(gone), 2)
            for at in leftovers:
                file = disk.create(gone[at])
                file.write(0, kept[gone[at]])
                file.sync()
            disk.sync_dir(WAL)
            log, start = opened(disk.crash("none"))
            self.assertEqual((LogId(1, 200), list(entries(201, 400))), (start.purged, content(log, start)))
            disk = disk.crash("none")
            result(opened(disk)[0].save_run_ids({}))
            self.assertFalse(set(gone) & set(segments(disk)))

    def test_new_run_removes_preallocated_files_and_keeps_unknown_files(self) -> None:
        disk = copied(self.disk)
        for name in ("00000000000000ff.tmp", "README"):
            disk.create(f"{WAL}/{name}").sync()
        result(opened(disk)[0].save_run_ids({}))
        self.assertEqual(["README", "reserve"], [name for name in disk.list(WAL) if not name.endswith(".seg")])

    def test_damaged_identity_is_refused(self) -> None:
        disk = copied(self.disk)
        disk.truncate(f"{DIRECTORY}/identity", 10)
        self.assertEqual(f"{DIRECTORY}/identity", self.assert_refused(disk).path)


class RealRecoveryTests(OnRealFiles, RecoveryTests):
    """The same tests on the real file system (S-01, S-02, S-03, S-04, S-05, S-18, H-25, H-35, J-100)."""


class RealSegmentFileTests(OnRealFiles, SegmentFileTests):
    """The same tests on real files (S-02, S-05, S-06, S-07, S-08, S-09, S-13, S-18, S-19, S-25, S-26, J-100)."""


class ConcurrentlyWrittenFileSystem(ReadOnlyFileSystem):
    """A log that its node writes to during an inspection. The first reads see its earlier content."""

    def __init__(self, before: IFileSystem, after: IFileSystem, reads: int) -> None:
        super().__init__(after)
        self._before = before
        self._reads = reads

    def read(self, path: str, offset: int, size: int) -> bytes:
        self._reads -= 1
        files: IFileSystem = self._before if self._reads >= 0 else self.original
        return files.read(path, offset, size)


class ConcurrentWriteTests(SynchronousTestCase):
    def test_record_written_during_an_inspection_is_not_reported_as_torn(self) -> None:
        disk = SimulatedFileSystem()
        log, _ = opened(disk, segment_bytes=256 << 10)
        append(log, 1, 40)
        before = copied(disk)
        for index in range(41, 60):
            append(log, index, index)
        lasts = set()
        for reads in range(1, 12):
            _, found = examine_log(ConcurrentlyWrittenFileSystem(before, disk, reads), DIRECTORY)
            self.assertEqual(0, found.tail.torn_end, reads)
            lasts.add(found.index.last.index)
        self.assertEqual({40, 59}, lasts)


class LostSectorTests(SynchronousTestCase):
    """Whichever sector or page is lost, the store either recovers the same log or refuses to open (J-98, S-02)."""

    def make(self) -> SimulatedFileSystem:
        disk = SimulatedFileSystem()
        with log_on(disk) as (log, _):
            append(log, 1, 40)
            result(log.write(LogWrite(None, 30, entries(31, 60, term=2), HardState(2, 1, 20))))
            for first in range(61, 200, 20):
                append(log, first, first + 19, term=3)
            result(log.purge(LogId(1, 10)))
            last = (entry(201, 4, bytes(1500)), entry(202, 4))
            result(log.write(LogWrite(entries=last, hard_state=HardState(4, 2, 190))))
        return copied(disk)

    def outcome(self, disk: SimulatedFileSystem) -> object:
        try:
            log, start = opened(disk)
            return state(log, start)
        except StorageError as error:
            if isinstance(error, StorageCorrupt):
                self.assertTrue(error.path.startswith(DIRECTORY) and error.offset >= 0, str(error))
            return None

    @pytest.mark.slow
    def test_lost_sector_or_page_is_harmless_or_detected_after_a_clean_stop(self) -> None:
        """Whichever sector or page is zeroed, the store either returns the same log or raises an error (S-04)."""
        disk = self.make()
        expected = self.outcome(copied(disk))
        lost = 0
        for path, data in files(disk).items():
            for size in (SECTOR, 4096):
                for offset in range(0, len(data.rstrip(b"\0")), size):
                    damaged = copied(disk)
                    damaged.corrupt(path, offset, bytes(min(size, len(data) - offset)))
                    lost += damaged.read(path, 0, len(data)) != data
                    self.assertIn(self.outcome(damaged), (None, expected), f"{path}, {size} bytes at {offset}")
        self.assertGreater(lost, 50)
