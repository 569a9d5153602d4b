"""Disk space that is reserved for the next snapshot (S-10)."""

from __future__ import annotations

from typing import Any

import pytest

from tests.kits.storage.snapshots import ROOT, SnapshotTestCase, point
from zlayer_consensus.storage import FileStateMachine, MemStateMachine
from zlayer_consensus.testing import SimulatedFileSystem

RESERVE = f"{ROOT}/reserve"
KIB = 1024


class ReserveTests(SnapshotTestCase):
    """A store reserves space in a file, and uses it when the disk is full (S-10)."""

    def setUp(self) -> None:
        self.files: SimulatedFileSystem = self.make_disk()
        self.machine_store: FileStateMachine = self.opened(self.files)

    def reserve(self, size: int, keep: int = 0) -> int:
        self.successResultOf(self.machine_store.reserve_space(size, keep))
        held = self.machine_store.reserved_bytes
        self.assertEqual(held, self.files.size(RESERVE) if self.files.exists(RESERVE) else 0)
        return held

    def leave_free(self, size: int) -> None:
        """Limit the capacity of the disk so that this many bytes are free."""
        self.files.capacity = self.files.used() + size

    def free(self) -> int:
        return self.files.free(ROOT)

    def test_reserve_grows_as_far_as_free_space_allows(self) -> None:
        """The store leaves ``keep`` bytes free, except that a new reserve takes at least half of the free space."""
        self.assertEqual(0, self.machine_store.reserved_bytes)
        self.assertEqual(100, self.reserve(100))
        self.assertEqual(50, self.reserve(50))
        self.leave_free(1000)
        self.assertEqual(50 + 700, self.reserve(5000, keep=300))
        self.assertEqual(300, self.free())
        self.assertEqual(750, self.reserve(5000, keep=300))
        self.assertEqual(0, self.reserve(0))
        self.leave_free(200)
        self.assertEqual(100, self.reserve(5000, keep=300))
        self.assertEqual(100, self.reserve(5000, keep=300))

    def test_snapshot_uses_the_reserve_on_a_full_disk(self) -> None:
        """Snapshots can be saved repeatedly, because the space of each deleted snapshot is reserved again."""
        chunks = (b"x" * 1000,) * 40
        self.save(self.machine_store, point(5), chunks)
        self.reserve(60 * KIB)
        self.leave_free(0)
        for index in (6, 7, 8, 9, 10):  # two are kept
            self.save(self.machine_store, point(index), chunks)
            self.assertLess(self.machine_store.reserved_bytes, 60 * KIB)
            self.successResultOf(self.machine_store.reclaim())
        self.assertGreater(self.reserve(60 * KIB), 50 * KIB)
        self.assertEqual(chunks, self.load(self.machine_store.reader()))

    def test_reserve_is_not_used_while_there_is_free_space(self) -> None:
        self.reserve(60 * KIB, keep=10 * KIB)
        self.save(self.machine_store, point(5), (b"x" * 1000,) * 40)
        self.assertEqual(60 * KIB, self.machine_store.reserved_bytes)

    def test_reserved_disk_space_survives_a_restart(self) -> None:
        """A node that starts on a full disk must not give up the space that it will need."""
        self.reserve(60 * KIB)
        self.leave_free(0)
        self.successResultOf(self.machine_store.close())
        self.machine_store = self.opened(self.files)
        self.assertEqual(60 * KIB, self.machine_store.reserved_bytes)
        self.save(self.machine_store, point(5), (b"x" * 1000,) * 40)

    def test_store_can_save_and_reserve_again_after_its_reserve_file_is_deleted(self) -> None:
        self.reserve(60 * KIB)
        self.files.remove(RESERVE)
        self.leave_free(1000)
        self.save(self.machine_store, point(5), (b"x" * 100,))
        self.assertEqual((0, False), (self.machine_store.reserved_bytes, self.files.exists(RESERVE)))
        self.files.capacity = None
        self.reserve(70 * KIB)
        self.assertEqual(70 * KIB, self.files.size(RESERVE))

    @pytest.mark.slow
    def test_snapshot_can_be_loaded_after_a_crash_while_the_reserve_is_resized_or_used(self) -> None:
        """A crash can leave the reserve file at any size, which must not prevent the store from opening (S-24)."""
        self.save(self.machine_store, point(5), (b"old",))
        crashes: list[Any] = []
        self.files.before = lambda *_: crashes.extend(self.files.crash(keep) for keep in ("none", "all", "prefix"))
        self.reserve(60 * KIB)
        self.leave_free(0)
        self.save(self.machine_store, point(6), (b"x" * 1000,) * 40)
        self.reserve(10)
        self.files.before = None
        self.assertGreater(len(crashes), 50)
        for files in crashes:
            store = self.opened(files)
            self.assertLessEqual(store.reserved_bytes, 60 * KIB)
            self.assertIn(self.load(store.reader())[0][:3], (b"old", b"xxx"))

    def test_memory_store_reserves_no_disk_space(self) -> None:
        store = MemStateMachine({}, lambda state, command: None)
        self.successResultOf(store.open())
        self.successResultOf(store.reserve_space(1000, 0))
        self.assertEqual(0, store.reserved_bytes)
