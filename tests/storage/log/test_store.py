"""The file log store: opening and closing, writing, reading and purging."""

from __future__ import annotations

import random
from dataclasses import replace

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.storage.executor import HeldExecutor
from tests.kits.storage.log_store import (
    DIRECTORY,
    WAL,
    append,
    content,
    entries,
    entry,
    log_on,
    opened,
    result,
    store,
    writes,
)
from zlayer_consensus.errors import (
    ConfigError,
    StorageFailed,
    StorageLocked,
    WrongIdentity,
)
from zlayer_consensus.raft import NO_LOG, Entry, EntryKind, HardState, LogId, LogWrite, RecoveredState
from zlayer_consensus.storage import FileLogStore, Identity, MemLogStore
from zlayer_consensus.storage._log.identity import read_identity, write_identity
from zlayer_consensus.testing import SimulatedFileSystem


class OpenAndCloseTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.disk = SimulatedFileSystem()

    def test_segments_of_another_cluster_are_refused(self) -> None:
        with log_on(self.disk) as (log, _):
            result(log.adopt(Identity(1, b"", b"c" * 16)))
            append(log, 1, 300)
        write_identity(self.disk, DIRECTORY, replace(log.identity, cluster_id=b"d" * 16))
        error = self.assertRaises(WrongIdentity, result, store(self.disk).open())
        self.assertEqual("cluster", error.field)

    def test_new_log_does_not_overwrite_the_identity_of_a_directory_that_has_taken_its_place(self) -> None:
        """A volume may be mounted, or a backup put in place, while a node waits for its cluster."""
        other = Identity(1, b"b" * 16, b"d" * 16)
        log = store(self.disk)
        result(log.open())
        write_identity(self.disk, DIRECTORY, other)
        self.assertRaises(StorageFailed, result, log.adopt(Identity(1001, b"", b"c" * 16)))
        self.assertEqual(read_identity(self.disk, DIRECTORY), other)

    def test_existing_directory_keeps_its_node_id(self) -> None:
        """The node id that is passed to the store applies only to a new directory (S-09)."""
        log, _ = opened(self.disk)
        result(log.close())
        again = store(self.disk, node_id=2)
        result(again.open())
        self.assertEqual(log.identity, again.identity)

    def test_directory_is_locked_while_the_store_is_open(self) -> None:
        """Closing the store releases the lock (S-20)."""
        with log_on(self.disk):
            error = self.assertRaises(StorageLocked, result, store(self.disk).open())
            self.assertEqual(f"{DIRECTORY}/LOCK", error.path)
        opened(self.disk)

    def test_log_store_refuses_invalid_settings(self) -> None:
        self.assertRaises(ConfigError, store, self.disk, segment_bytes=100)
        self.assertRaises(ConfigError, FileLogStore, DIRECTORY, 1, file_system=self.disk)


class WriteTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.disk = SimulatedFileSystem()
        self.log, _ = opened(self.disk)
        self.disk.operations.clear()

    def reopened(self) -> tuple[FileLogStore, RecoveredState]:
        return opened(self.disk.crash("none"))

    def test_log_write_needs_one_write_call_and_one_sync(self) -> None:
        """Entries, truncation and hard state are written together (J-21, J-22, J-99)."""
        append(self.log, 1, 5)
        self.disk.operations.clear()
        result(self.log.write(LogWrite(None, 3, entries(4, 12, term=2), HardState(2, 1, 3))))
        segment = "0000000000000001-00000000000000000001.seg"
        self.assertEqual([("write", segment), ("sync", segment)], writes(self.disk))
        _, start = self.reopened()
        self.assertEqual((LogId(2, 12), HardState(2, 1, 3)), (start.last, start.hard_state))

    def test_stored_commit_index_never_exceeds_the_last_entry(self) -> None:
        """Entries that are committed elsewhere may not be durable here."""
        result(self.log.write(LogWrite(entries=entries(1, 3), hard_state=HardState(1, 0, 50))))
        _, start = self.reopened()
        self.assertEqual(3, start.hard_state.commit)
        result(self.log.write(LogWrite(None, 3, (), HardState(1, 0, 50))))
        self.assertEqual(3, self.reopened()[1].hard_state.commit)

    def test_truncated_entries_stay_removed_after_a_restart(self) -> None:
        """The truncation spans several segments, and the new entries are fewer than the old ones (J-63)."""
        append(self.log, 1, 200)
        result(self.log.write(LogWrite(None, 50, entries(51, 60, term=2))))
        log, start = self.reopened()
        self.assertEqual([*entries(1, 50), *entries(51, 60, term=2)], content(log, start))
        self.assertEqual(((1, 1), (51, 2)), start.terms)

    @pytest.mark.slow
    def test_write_of_several_records_stores_its_term_first(self) -> None:
        """Whichever entries of a large write survive a crash, their term and the vote must survive too (S-18)."""
        many = tuple(entry(index, 7, bytes(2000)) for index in range(1, 20))
        disks = []
        self.disk.before = lambda operation, path: disks.append(self.disk.crash("none"))
        result(self.log.write(LogWrite(entries=many, hard_state=HardState(7, 2, 19))))
        seen = set()
        for disk in disks:
            _, start = opened(disk)
            if start.last != NO_LOG:
                self.assertEqual((7, 2), start.hard_state[:2])
                self.assertLessEqual(start.hard_state.commit, start.last.index)
            seen.add(start.last.index)
        self.assertGreater(len(seen), 2)

    def test_cancelled_write_still_reaches_the_disk(self) -> None:
        """Cancelling the Deferred ends the caller's wait, but does not withdraw the write."""
        executor = HeldExecutor()
        log = store(self.disk.crash("all"), executor=executor)
        start = log.open()
        executor.release()
        result(start)
        done = log.write(LogWrite(entries=entries(1, 1)))
        _ = done.addErrback(lambda failure: None)
        done.cancel()
        executor.release_all()
        read = log.read(1, 1, 1)
        executor.release_all()
        self.assertEqual([entry(1)], result(read))


class GroupCommitTests(SynchronousTestCase):
    """Writes that queue up during a sync are written and synced together, as one group."""

    def setUp(self) -> None:
        self.disk = SimulatedFileSystem()
        self.executor = HeldExecutor()
        self.log = store(self.disk, executor=self.executor)
        start = self.log.open()
        self.executor.release_all()
        result(start)
        saved = self.log.save_run_ids({})
        self.executor.release_all()
        result(saved)
        self.disk.operations.clear()
        self.fired: list[int] = []

    def write(self, index: int) -> Deferred[None]:
        done = self.log.write(LogWrite(entries=entries(index, index)))
        return done.addCallback(lambda _: self.fired.append(index))

    def syncs(self) -> int:
        return sum(operation == "sync" for operation, _ in self.disk.operations)

    def test_writes_that_arrive_during_a_sync_share_the_next_sync(self) -> None:
        """The Deferreds of the writes fire in order, and only after the sync that makes them durable (J-23)."""
        for index in range(1, 6):
            _ = self.write(index)
        self.executor.release()
        self.assertEqual(([1], 1), (self.fired, self.syncs()))
        for index in range(6, 8):
            _ = self.write(index)
        self.executor.release()
        self.assertEqual((list(range(1, 6)), 2), (self.fired, self.syncs()))
        self.executor.release()
        self.assertEqual((list(range(1, 8)), 3), (self.fired, self.syncs()))
        _, start = opened(self.disk.crash("none"))
        self.assertEqual(7, start.last.index)

    def test_write_does_not_complete_before_its_sync(self) -> None:
        """A crash before the sync can lose the entry, so the caller must not acknowledge it yet (J-21, J-22)."""
        _ = self.write(1)
        self.assertEqual([], self.fired)
        _, start = opened(self.disk.crash("all"))
        self.assertEqual(0, start.last.index)

    def test_writes_of_one_group_take_effect_in_order(self) -> None:
        """An entry that is replaced within the group does not survive (J-24)."""
        _ = self.write(1)
        steps = [
            self.log.write(LogWrite(entries=entries(2, 9))),
            self.log.write(LogWrite(truncate_after=4, hard_state=HardState(2, 1, 2))),
            self.log.write(LogWrite(entries=entries(5, 6, term=2))),
            self.log.purge(LogId(1, 2)),
            self.log.write(LogWrite(None, 5, entries(6, 12, term=3), HardState(3, 0, 5))),
        ]
        self.executor.release()
        self.executor.release()
        for step in steps:
            result(step)
        self.assertEqual(2, self.syncs())
        log, start = opened(self.disk.crash("none"))
        self.assertEqual(((3, 1), (5, 2), (6, 3)), start.terms)
        self.assertEqual([*entries(3, 4), entry(5, 2), *entries(6, 12, term=3)], content(log, start))
        self.assertEqual((HardState(3, 0, 5), LogId(1, 2)), (start.hard_state, start.purged))

    def test_group_of_several_records_is_written_in_order(self) -> None:
        """The term of the last write must not reach the disk before the earlier writes do."""
        _ = self.write(1)
        big = [Entry.make(index, 1, EntryKind.COMMAND, bytes(3000), 1000) for index in range(2, 6)]
        steps = [self.log.write(LogWrite(entries=(each,))) for each in big]
        steps.append(self.log.write(LogWrite(entries=entries(6, 6, term=2), hard_state=HardState(2, 0, 1))))
        self.executor.release()
        states = set()

        def before(operation: str, _path: str) -> None:
            if operation == "write":
                start = opened(self.disk.crash("none"))[1]
                states.add((start.last.index, start.hard_state.term))

        self.disk.before = before
        self.executor.release()
        for step in steps:
            result(step)
        self.assertGreater(len(states), 2)
        self.assertEqual({0}, {term for _, term in states})

    def test_write_can_be_issued_from_the_callback_of_another_write(self) -> None:
        log, _ = opened(SimulatedFileSystem())
        order: list[str] = []
        first = log.write(LogWrite(entries=entries(1, 1)))
        _ = first.addCallback(
            lambda _: log.write(LogWrite(entries=entries(2, 2))).addCallback(lambda _: order.append("nested"))
        )
        _ = first.addCallback(lambda _: order.append("first"))
        self.assertEqual(["nested", "first"], order)

    def test_closing_waits_for_pending_writes(self) -> None:
        for index in range(1, 4):
            _ = self.write(index)
        closed = self.log.close()
        self.executor.release()
        self.assertNoResult(closed)
        self.executor.release_all()
        result(closed)
        self.assertEqual([1, 2, 3], self.fired)
        self.assertEqual(3, opened(self.disk)[1].last.index)


class ReadTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.disk = SimulatedFileSystem()
        self.log, _ = opened(self.disk)
        for first in range(1, 400, 7):
            append(self.log, first, first + 6)

    def test_any_range_of_entries_can_be_read(self) -> None:
        for first, last in ((1, 1), (1, 399), (17, 230), (399, 399), (200, 201), (5, 5000)):
            self.assertEqual(list(entries(first, min(last, 399))), result(self.log.read(first, last, 1 << 40)))
        self.assertEqual(list(entries(10, 12)), result(self.log.read(10, 99, 3 * len(entry(10).raw) + 1)))

    def test_segment_index_stays_small_with_many_entries(self) -> None:
        """The index has one point for every 64 KiB, however many entries there are."""
        disk = SimulatedFileSystem()
        log, _ = opened(disk, segment_bytes=1 << 20)
        tiny = [Entry.make(index, 1, EntryKind.NOOP) for index in range(1, 10_001)]
        for at in range(0, len(tiny), 100):
            result(log.write(LogWrite(entries=tuple(tiny[at : at + 100]))))
        segments = log._writer._index.segments
        self.assertEqual(1, len(segments))
        self.assertLess(len(segments[0]._point_indexes), 20)
        self.assertEqual(tiny[7777:7790], result(log.read(7778, 7790, 1 << 20)))

    def test_failed_read_stops_the_store(self) -> None:
        """After a read error the disk cannot be trusted, so later writes fail too (S-13, J-27)."""
        self.disk.fail("read")
        self.assertRaises(StorageFailed, result, self.log.read(1, 5, 1 << 20))
        self.assertRaises(StorageFailed, result, self.log.write(LogWrite(entries=entries(400, 400))))
        self.flushLoggedErrors()


class PurgeTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.disk = SimulatedFileSystem()
        self.log, _ = opened(self.disk)
        for first in range(1, 400, 10):
            append(self.log, first, first + 9)
        result(self.log.write(LogWrite(hard_state=HardState(4, 2, 300))))

    def test_purge_is_recorded_durably_before_the_oldest_segments_are_deleted(self) -> None:
        """The store syncs the record, removes the files, and then syncs the directory (S-26, J-96)."""
        before = self.disk.list(WAL)
        self.disk.operations.clear()
        result(self.log.purge(LogId(1, 250)))
        operations = [operation for operation, _ in self.disk.operations]
        removed = [path.rpartition("/")[2] for operation, path in self.disk.operations if operation == "remove"]
        self.assertEqual(["write", "sync"], operations[:2])
        self.assertEqual("sync_dir", operations[2 + len(removed)])
        self.assertEqual(before[: len(removed)], removed)
        self.assertGreater(len(removed), 3)
        self.assertEqual(before[len(removed) :], self.disk.list(WAL))

    def test_term_and_vote_survive_the_purge_of_their_segment(self) -> None:
        """The header of each later segment repeats the term, the vote and the purge position (J-02)."""
        result(self.log.purge(LogId(1, 250)))
        for first in range(401, 600, 10):
            result(self.log.write(LogWrite(entries=entries(first, first + 9, term=4))))
        result(self.log.purge(LogId(4, 590)))
        log, start = opened(self.disk.crash("none"))
        self.assertEqual((HardState(4, 2, 300), LogId(4, 590)), (start.hard_state, start.purged))
        self.assertEqual(list(entries(591, 600, term=4)), content(log, start))
        self.assertEqual(((591, 4),), start.terms)


class MemLogStoreTests(SynchronousTestCase):
    def test_memory_and_file_stores_hold_the_same_entries_after_random_writes(self) -> None:
        rng, memory_log = random.Random(4), MemLogStore(1)
        result(memory_log.open())
        file_log, _ = opened(SimulatedFileSystem())
        last = commit = 0
        term = 1
        for _ in range(200):
            write = LogWrite(hard_state=HardState(term, 0, commit))
            choice = rng.random()
            if choice < 0.1:
                last = commit = last + rng.randint(1, 9)
                write = LogWrite(reset=LogId(term, last), hard_state=HardState(term, 0, commit))
            elif choice < 0.3:
                term += 1
                truncate = rng.randint(commit, last)
                last = truncate + rng.randint(1, 5)
                write = LogWrite(None, truncate, entries(truncate + 1, last, term), None)
            elif choice < 0.8:
                added = entries(last + 1, last + rng.randint(1, 20), term)
                last += len(added)
                commit = rng.randint(commit, last)
                write = LogWrite(entries=added, hard_state=HardState(term, 0, commit))
            for log in (memory_log, file_log):
                result(log.write(write))
        memory = memory_log.reopened()
        start = result(memory.open())
        self.assertEqual(content(memory, start), content(file_log, start))
