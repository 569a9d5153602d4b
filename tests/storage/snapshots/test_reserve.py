"""Room that is held for the next snapshot (S-10)."""

from __future__ import annotations

from typing import Any

from tests.kits.snapshots import ROOT, Case, point
from zlayer_consensus.storage import FileStateMachine, MemStateMachine
from zlayer_consensus.testing import SimulatedFileSystem

RESERVE = f"{ROOT}/reserve"
KIB = 1024


class ReserveTests(Case):
    """S-10: what a store holds for its next snapshot."""

    def setUp(self) -> None:
        self.files: SimulatedFileSystem = self.make_disk()
        self.kept: FileStateMachine = self.opened(self.files)

    def hold(self, size: int, keep: int = 0) -> int:
        self.successResultOf(self.kept.reserve_space(size, keep))
        held = self.kept.reserved_bytes
        self.assertEqual(held, self.files.size(RESERVE) if self.files.exists(RESERVE) else 0)
        return held

    def room(self, room: int) -> None:
        """Let so much be free."""
        self.files.capacity = self.files.used() + room

    def free(self) -> int:
        return self.files.free(ROOT)

    def test_it_holds_what_it_can(self) -> None:
        """It leaves what is to stay free; the first time it takes half of what is left, at the least."""
        self.assertEqual(0, self.kept.reserved_bytes)
        self.assertEqual(100, self.hold(100))
        self.assertEqual(50, self.hold(50))
        self.room(1000)
        self.assertEqual(50 + 700, self.hold(5000, keep=300))
        self.assertEqual(300, self.free())
        self.assertEqual(750, self.hold(5000, keep=300))
        self.assertEqual(0, self.hold(0))
        self.room(200)
        self.assertEqual(100, self.hold(5000, keep=300))
        self.assertEqual(100, self.hold(5000, keep=300))

    def test_a_snapshot_is_written_into_it(self) -> None:
        """On a disk without a free byte. What the one before took is held again."""
        pieces = (b"x" * 1000,) * 40
        self.save(self.kept, point(5), pieces)
        self.hold(60 * KIB)
        self.room(0)
        for index in (6, 7, 8, 9, 10):  # two are kept
            self.save(self.kept, point(index), pieces)
            self.assertLess(self.kept.reserved_bytes, 60 * KIB)
            self.successResultOf(self.kept.reclaim())
        self.assertGreater(self.hold(60 * KIB), 50 * KIB)
        self.assertEqual(pieces, self.load(self.kept.reader()))

    def test_it_is_left_alone_while_there_is_space(self) -> None:
        self.hold(60 * KIB, keep=10 * KIB)
        self.save(self.kept, point(5), (b"x" * 1000,) * 40)
        self.assertEqual(60 * KIB, self.kept.reserved_bytes)

    def test_it_is_there_at_the_next_start(self) -> None:
        """A start on a full disk must not give away what it will need."""
        self.hold(60 * KIB)
        self.room(0)
        self.successResultOf(self.kept.close())
        self.kept = self.opened(self.files)
        self.assertEqual(60 * KIB, self.kept.reserved_bytes)
        self.save(self.kept, point(5), (b"x" * 1000,) * 40)

    def test_somebody_removed_it(self) -> None:
        """Nothing depends on it."""
        self.hold(60 * KIB)
        self.files.remove(RESERVE)
        self.room(1000)
        self.save(self.kept, point(5), (b"x" * 100,))
        self.assertEqual((0, False), (self.kept.reserved_bytes, self.files.exists(RESERVE)))
        self.files.capacity = None
        self.hold(70 * KIB)
        self.assertEqual(70 * KIB, self.files.size(RESERVE))

    def test_whatever_a_crash_leaves_of_it(self) -> None:
        """S-24: it is found in some size, and the snapshots are as they were."""
        self.save(self.kept, point(5), (b"old",))
        crashes: list[Any] = []
        self.files.before = lambda *_: crashes.extend(self.files.crash(keep) for keep in ("none", "all", "prefix"))
        self.hold(60 * KIB)
        self.room(0)
        self.save(self.kept, point(6), (b"x" * 1000,) * 40)
        self.hold(10)
        self.files.before = None
        self.assertGreater(len(crashes), 50)
        for files in crashes:
            store = self.opened(files)
            self.assertLessEqual(store.reserved_bytes, 60 * KIB)
            self.assertIn(self.load(store.reader())[0][:3], (b"old", b"xxx"))

    def test_memory_holds_nothing(self) -> None:
        store = MemStateMachine({}, lambda state, command: None)
        self.successResultOf(store.open())
        self.successResultOf(store.reserve_space(1000, 0))
        self.assertEqual(0, store.reserved_bytes)
