"""The count of a data directory's lives: what damage, a full disk, copies and the tools do to it."""

from __future__ import annotations

from random import Random

from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.errors import StorageCorrupt
from zlayer_consensus.offline.inspect_log import examine_log
from zlayer_consensus.raft import NO_RUN_ID, RunId
from zlayer_consensus.storage import FileLogStore, InlineExecutor
from zlayer_consensus.testing import SimulatedFileSystem

DIRECTORY = "/data"
RUN_IDS = f"{DIRECTORY}/run_ids"
COPY = 8192
"""Bytes of each of the two copies."""


class RunIdFileTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.random = Random(1)

    def store(self, files: SimulatedFileSystem) -> FileLogStore:
        """Return a store that is not open."""
        return FileLogStore(
            DIRECTORY,
            1,
            executor=InlineExecutor(),
            file_system=files,
            random_bytes=self.random.randbytes,
            segment_bytes=16 << 10,
            reserve_bytes=16 << 10,
        )

    def start(self, files: SimulatedFileSystem, heard: dict[bytes, RunId] | None = None) -> FileLogStore:
        """Start on a disk, and stop; return the store, which knows its life."""
        store = self.store(files)
        self.successResultOf(store.open())
        if heard is not None:
            self.successResultOf(store.save_run_ids(heard))
        self.successResultOf(store.close())
        return store

    def test_damage_of_one_copy_costs_no_life(self) -> None:
        """Whichever byte it is: the next life is later than all before, and is known as theirs."""
        files = SimulatedFileSystem()
        run_ids = [self.start(files).run_id for _ in range(3)]
        for copy in range(2):
            for offset in range(copy * COPY, copy * COPY + 200, 7):
                damaged = files.crash("all")
                damaged.corrupt(RUN_IDS, offset, bytes([damaged.read(RUN_IDS, offset, 1)[0] ^ 0x10]))
                later = [self.start(damaged).run_id for _ in range(2)]
                for run_id in run_ids:
                    self.assertTrue(later[0].continues(run_id))
                    self.assertLess(run_id.count, later[0].count)
                self.assertTrue(later[1].continues(later[0]))

    def test_without_a_count_nothing_starts(self) -> None:
        """A start that guessed would be refused by the others, or would let a copy in."""
        files = SimulatedFileSystem()
        self.start(files)
        files.corrupt(RUN_IDS, 30, b"\xff")
        files.corrupt(RUN_IDS, COPY + 30, b"\xff")
        error = self.failureResultOf(self.store(files).open(), StorageCorrupt).value
        self.assertEqual(RUN_IDS, error.path)
        self.assertRaises(StorageCorrupt, examine_log, files, DIRECTORY)
        files.remove(RUN_IDS)
        error = self.failureResultOf(self.store(files).open(), StorageCorrupt).value
        self.assertEqual(RUN_IDS, error.path)

    def test_a_full_disk_does_not_hinder_a_life(self) -> None:
        """S-10: the space for it was taken when the directory was made."""
        files = SimulatedFileSystem()
        first = self.start(files).run_id
        files.capacity = files.used()
        heard = {b"%016d" % node: RunId(1 << 40, b"i" * 8) for node in range(80)}
        self.assertEqual(first.count + 1, self.start(files, heard).run_id.count)
        self.assertEqual(heard, self.start(files).known_run_ids)

    def test_more_others_than_there_is_room_for(self) -> None:
        """The last ones are kept. What is lost costs detection, nothing else."""
        files = SimulatedFileSystem()
        heard = {b"%016d" % node: RunId(1 << 40, b"i" * 8) for node in range(1000)}
        self.start(files, heard)
        kept = dict(self.start(files).known_run_ids)
        self.assertEqual(dict(list(heard.items())[-len(kept) :]), kept)
        self.assertGreater(len(kept), 50)

    def test_copies_go_their_own_ways(self) -> None:
        """However often either is started: neither's lives pass for the other's."""
        original = SimulatedFileSystem()
        shared = [self.start(original).run_id for _ in range(3)][-1]
        copy = original.crash("all")
        one = [self.start(original).run_id for _ in range(2)]
        other = [self.start(copy).run_id for _ in range(5)]
        for mine in one:
            self.assertTrue(mine.continues(shared))
            for its in other:
                self.assertTrue(its.continues(shared))
                self.assertFalse(mine.continues(its) or its.continues(mine), (mine, its))

    def test_tools_do_not_live(self) -> None:
        """To look at a directory counts nothing."""
        files = SimulatedFileSystem()
        first = self.start(files).run_id
        before = files.read(RUN_IDS, 0, 2 * COPY)
        examine_log(files, DIRECTORY)
        self.assertEqual(before, files.read(RUN_IDS, 0, 2 * COPY))
        self.assertEqual(first.count + 1, self.start(files).run_id.count)


class RunIdTests(SynchronousTestCase):
    """Which life may follow which."""

    def test_continues(self) -> None:
        a, b, c, x = b"a" * 8, b"b" * 8, b"c" * 8, b"x" * 8
        third = NO_RUN_ID.next(a).next(b).next(c)
        for other, expected in (
            (NO_RUN_ID, True),
            (RunId(1, a), True),
            (RunId(2, b), True),
            (RunId(3, c), True),
            (RunId(1, x), False),
            (RunId(2, x), False),
            (RunId(3, x), False),
            (RunId(4, x), False),
        ):
            self.assertEqual(expected, third.continues(other), other)

    def test_what_is_not_known_is_believed(self) -> None:
        """Else a node whose history was lost could never come back."""
        self.assertTrue(RunId(3, b"c" * 8).continues(RunId(2, b"x" * 8)))
        self.assertTrue(RunId(3, b"c" * 8 + bytes(8) + b"a" * 8).continues(RunId(2, b"x" * 8)))
        self.assertFalse(RunId(3, b"c" * 8 + bytes(8) + b"a" * 8).continues(RunId(1, b"x" * 8)))
