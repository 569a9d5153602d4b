"""The run ids of a data directory, and how damage, a full disk, copies and offline tools affect them."""

from __future__ import annotations

from collections.abc import Callable
from random import Random

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.errors import StorageCorrupt
from zlayer_consensus.raft import NO_RUN_ID, HardState, LogWrite, RunId
from zlayer_consensus.storage import FileLogStore, Identity, InlineExecutor, read_run_ids
from zlayer_consensus.storage._offline.inspect_log import examine_log
from zlayer_consensus.testing import SimulatedFileSystem

DIRECTORY = "/data"
RUN_IDS = f"{DIRECTORY}/run_ids"
COPY = 8192
"""Bytes of each of the two copies."""


class RunIdFileTests(SynchronousTestCase):
    """Each start of a node gets a run id that descends from the previous one. The file holds two copies of it."""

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

    def start(self, files: SimulatedFileSystem, known: dict[bytes, RunId] | None = None) -> FileLogStore:
        """Open and close a store on a disk, and return it with its new run id."""
        store = self.store(files)
        self.successResultOf(store.open())
        self.successResultOf(store.save_run_ids(store.known_run_ids if known is None else known))
        self.successResultOf(store.close())
        return store

    def test_run_id_survives_damage_to_one_of_its_two_copies(self) -> None:
        """Whichever byte is damaged, the next run id still descends from all earlier ones."""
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

    def test_store_refuses_to_open_without_a_readable_run_id(self) -> None:
        """A node that guessed its run id would be refused by its peers, or would let a copied directory join."""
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

    def test_run_ids_can_be_saved_on_a_full_disk(self) -> None:
        """The file of run ids is allocated at its full size when the directory is created (S-10)."""
        files = SimulatedFileSystem()
        first = self.start(files).run_id
        files.capacity = files.used()
        known = {b"%016d" % node: RunId(1 << 40, b"i" * 8) for node in range(80)}
        self.assertEqual(first.count + 1, self.start(files, known).run_id.count)
        self.assertEqual(known, self.start(files).known_run_ids)

    def test_run_ids_of_the_peers_listed_last_are_kept_if_the_file_cannot_hold_all(self) -> None:
        """Forgetting the run id of a peer is safe: it only weakens the detection of copied directories."""
        files = SimulatedFileSystem()
        known = {b"%016d" % node: RunId(1 << 40, b"i" * 8) for node in range(1000)}
        self.start(files, known)
        kept = dict(self.start(files).known_run_ids)
        self.assertEqual(dict(list(known.items())[-len(kept) :]), kept)
        self.assertGreater(len(kept), 50)

    def test_run_ids_of_a_copied_directory_diverge_from_the_original(self) -> None:
        """However often either is started, the run ids of one never descend from those of the other."""
        original = SimulatedFileSystem()
        shared = [self.start(original).run_id for _ in range(3)][-1]
        copy = original.crash("all")
        one = [self.start(original).run_id for _ in range(2)]
        other = [self.start(copy).run_id for _ in range(5)]
        for mine in one:
            self.assertTrue(mine.continues(shared))
            for theirs in other:
                self.assertTrue(theirs.continues(shared))
                self.assertFalse(mine.continues(theirs) or theirs.continues(mine), (mine, theirs))

    def test_run_is_saved_not_by_opening_but_before_the_first_change(self) -> None:
        changes: list[Callable[[FileLogStore], Deferred[None]]] = [
            lambda store: store.write(LogWrite(hard_state=HardState(1, 0, 0))),
            lambda store: store.adopt(Identity(1, store.identity.incarnation, b"c" * 16)),
        ]
        for change in changes:
            files = SimulatedFileSystem()
            first = self.start(files).run_id
            store = self.store(files)
            self.successResultOf(store.open())
            self.assertEqual(read_run_ids(files, DIRECTORY).run_id, first)

            files.operations.clear()
            self.successResultOf(change(store))
            self.assertEqual([each for each in files.operations if each[0] in ("write", "sync")][1], ("sync", RUN_IDS))
            self.assertEqual(read_run_ids(files.crash("none"), DIRECTORY).run_id, store.run_id)

    def test_examining_the_log_does_not_change_the_run_id(self) -> None:
        """Only the start of a node counts as a run."""
        files = SimulatedFileSystem()
        first = self.start(files).run_id
        before = files.read(RUN_IDS, 0, 2 * COPY)
        examine_log(files, DIRECTORY)
        self.assertEqual(before, files.read(RUN_IDS, 0, 2 * COPY))
        self.assertEqual(first.count + 1, self.start(files).run_id.count)


class RunIdTests(SynchronousTestCase):
    """Which run id may follow which."""

    def test_run_id_descends_only_from_runs_in_its_own_history(self) -> None:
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

    def test_run_id_is_assumed_to_descend_from_an_earlier_run_it_has_no_record_of(self) -> None:
        """A node that has lost part of its history of runs must still be able to rejoin."""
        self.assertTrue(RunId(3, b"c" * 8).continues(RunId(2, b"x" * 8)))
        self.assertTrue(RunId(3, b"c" * 8 + bytes(8) + b"a" * 8).continues(RunId(2, b"x" * 8)))
        self.assertFalse(RunId(3, b"c" * 8 + bytes(8) + b"a" * 8).continues(RunId(1, b"x" * 8)))
