"""Repairs that are interrupted, or find no space: power failures at every step."""

from __future__ import annotations

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.crashes import power_failures
from tests.kits.log_store import DIRECTORY, SMALL, records, segments
from tests.kits.repair import (
    IDENTITY,
    SNAP,
    RepairTestCase,
    Scene,
    contents,
    damage_of,
    destroyed,
    make_scene,
    mend,
    remove,
    start_node,
)
from zlayer_consensus.errors import StorageError, StorageFailed
from zlayer_consensus.offline.inspect_log import list_segments
from zlayer_consensus.offline.repair import interrupted
from zlayer_consensus.offline.repair_plan import RepairPlan
from zlayer_consensus.storage.log.recovery import Layout
from zlayer_consensus.testing import SimulatedFileSystem


@pytest.mark.slow
class InterruptionTests(SynchronousTestCase):
    """S-24: a power failure at any operation of a repair; done again, it gives what it would have given."""

    def explore(self, scene: Scene) -> None:
        whole = scene.copy()
        plan, _ = mend(whole.disk)
        expected = self.look(whole.disk)
        disk = scene.copy().disk
        for what, left in power_failures(disk, lambda: mend(disk)):
            self.again(left, scene, plan, expected, what)

    def look(self, disk: SimulatedFileSystem) -> tuple[object, ...]:
        start, found, identity = start_node(disk.crash(process_only=True))
        return start.last, start.purged, start.hard_state, sorted(found.items()), bool(identity.repair)

    def again(
        self, disk: SimulatedFileSystem, scene: Scene, plan: RepairPlan, expected: tuple[object, ...], what: str
    ) -> None:
        try:
            found = self.look(disk)
        except StorageError:
            found = ()
        if found:
            # Nothing that is less than repaired may open; a log that opens all the same did so before, too.
            self.assertTrue(found == expected or not plan.rewrites_log or self.opened_before(scene), what)
        mend(disk, what)
        self.assertEqual([], damage_of(disk), what)
        self.assertEqual(expected, self.look(disk), what)
        self.assertFalse(interrupted(disk, DIRECTORY), what)
        self.assertEqual([], destroyed(contents(scene.disk), disk), what)

    def opened_before(self, scene: Scene) -> bool:
        try:
            start_node(scene.copy().disk)
        except StorageError:
            return False
        return True

    def test_rot_in_the_newest_segment(self) -> None:
        scene = make_scene(120)
        scene.rot(-1, 2)
        self.explore(scene)

    def test_rot_in_the_middle(self) -> None:
        """The newest term and vote stand behind the damage: they are not lost on the way."""
        scene = make_scene(160)
        scene.rot(1, 2)
        self.explore(scene)

    def test_a_damaged_snapshot_and_a_log_that_does_not_reach_back(self) -> None:
        scene = make_scene(160, snapshots=(50, 100), purged=90)
        scene.disk.corrupt(f"{SNAP}/100-4/manifest", 30, b"\xee")
        self.explore(scene)

    def test_a_damaged_snapshot_alone(self) -> None:
        scene = make_scene(120, snapshots=(50, 100), purged=30)
        scene.disk.corrupt(f"{SNAP}/100-4/0", 30, b"\xee")
        self.explore(scene)

    def test_damage_that_the_snapshot_covers(self) -> None:
        scene = make_scene(160, snapshots=(120,))
        scene.rot(1, 1)
        self.explore(scene)

    def test_damage_that_the_snapshot_covers_in_a_segment_with_more(self) -> None:
        """What is behind it is written anew."""
        scene = make_scene(160, snapshots=(150,))
        path = scene.segments[-1]
        [record] = [each for each in records(scene.disk, path) if each.last == 148 and each.entries]
        scene.disk.corrupt(path, record.position + 70, b"\xee")
        self.explore(scene)

    def test_a_damaged_identity_and_log(self) -> None:
        scene = make_scene(120)
        scene.rot(1, 1)
        scene.disk.corrupt(IDENTITY, 30, b"\xee")
        self.explore(scene)

    def test_a_log_that_is_lost(self) -> None:
        scene = make_scene(120)
        remove(scene.disk, *scene.segments)
        self.explore(scene)


class PlaceTests(RepairTestCase):
    def damaged(self) -> Scene:
        scene = make_scene()
        scene.rot(3, 2)
        return scene

    def test_where_files_have_one_name_only_they_are_copied(self) -> None:
        scene = self.damaged()

        def before(operation: str, path: str) -> None:
            if operation == "link":
                raise StorageFailed("link", path, "Operation not permitted")

        scene.disk.before = before
        plan, _ = mend(scene.disk)
        self.assertEqual([], damage_of(scene.disk))
        self.assertTrue(plan.marks)

    def test_on_a_full_disk_it_can_be_done_again(self) -> None:
        scene = self.damaged()
        scene.disk.capacity = scene.disk.used() + 8192
        before = contents(scene.disk)
        self.assertRaises(StorageFailed, mend, scene.disk)
        self.refuses(scene.disk)
        scene.disk.capacity = None
        mend(scene.disk)
        self.assertEqual([], damage_of(scene.disk))
        self.assertEqual([], destroyed(before, scene.disk))

    def test_the_reserve_stays(self) -> None:
        scene = self.damaged()
        mend(scene.disk)
        layout = Layout(DIRECTORY)
        self.assertTrue(scene.disk.exists(layout.reserve))
        self.assertEqual([], [name for name in scene.disk.list(DIRECTORY) if name.startswith("wal.")])

    def test_what_is_kept_takes_no_space_twice(self) -> None:
        scene = self.damaged()
        before = scene.disk.used()
        mend(scene.disk)
        kept_twice = scene.disk.used() - before
        self.assertLess(kept_twice, 3 * SMALL + (64 << 10))
        self.assertEqual(len(list_segments(scene.disk, DIRECTORY)), len(set(segments(scene.disk))))
