"""What the node of a class does differently once its state is large. Sizes are scaled down."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import Deferred

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase
from tests.contrib.kits.storage.sqlite import Scripted, database_class
from tests.kits.simulated_nodes.node_cluster import parts, problems_of
from tests.kits.simulated_nodes.slow_states import slowly
from zlayer_consensus.contrib import replicated
from zlayer_consensus.node._snapshots import _policy
from zlayer_consensus.node._state import _disk_space

LARGE = 400_000


@dataclass
class Blob(replicated.Replicated):
    data: bytes = b""

    @replicated.command
    def put(self, size: int) -> None:
        self.data = bytes(size)


class ShutdownTests(ClassTestCase):
    def snapshots_at_stop(self, size: int, earlier_seconds: float | None) -> int:
        """Return how many snapshots a node starts when it stops, optionally after one that has taken so long."""
        node, started = self.start(Blob, 1, _large_snapshot_bytes=LARGE), list[float]()
        self.propose(Blob.put(size))
        self.patch(node.machine, "snapshot", slowly(node.machine, self.cluster.clock, earlier_seconds or 0, started))
        if earlier_seconds is not None:
            self.cluster.result(node.snapshot())
            self.propose(Blob.put(size + 1))
        started.clear()
        self.cluster.stop(1)
        return len(started)

    def test_class_starts_no_snapshot_if_the_last_one_took_too_long(self) -> None:
        self.assertEqual(self.snapshots_at_stop(LARGE, 6.0), 0)
        self.assertIn("stops without a new snapshot: it would take more than 5 s", "".join(self.lines))

    def test_class_saves_a_state_that_was_saved_in_time_before(self) -> None:
        self.assertEqual(self.snapshots_at_stop(LARGE, 4.0), 1)

    def test_class_tries_to_save_a_small_state_although_it_was_slow_once(self) -> None:
        self.assertEqual(self.snapshots_at_stop(100, 6.0), 1)

    def test_class_finishes_the_snapshot_that_is_under_way(self) -> None:
        node, started = self.start(Blob, 1), list[float]()
        self.propose(Blob.put(100))
        self.patch(node.machine, "snapshot", slowly(node.machine, self.cluster.clock, 0.5, started))
        taking = node.snapshot()
        self.cluster.until(lambda: bool(started))
        self.cluster.stop(1)
        self.successResultOf(taking)
        self.assertEqual(len(started), 1)

    def test_class_goes_by_the_size_if_it_has_timed_no_snapshot(self) -> None:
        self.patch(_policy, "_BYTES_PER_SECOND", LARGE / 4)
        self.assertEqual([self.snapshots_at_stop(size, None) for size in (LARGE, 2 * LARGE)], [1, 0])


class DiskWarningTests(ClassTestCase):
    def start_with(self, kind: Any, spare: float) -> zc.ConsensusNode:
        """Return a node with a snapshot, whose disk has so many times its state to spare."""
        node = self.start(kind, 1, low_space_bytes=1000)
        if kind is Blob:
            self.propose(Blob.put(LARGE))
        self.cluster.result(node.snapshot())
        self.cluster.run(2.0)
        status, disk = node.metrics(), self.cluster.disks[1]
        disk.capacity = disk.used() + status.needed_bytes + int(spare * (status.state_bytes or 0))
        self.cluster.run(2.0)
        return node

    def database(self) -> Any:
        return database_class({"table": f"CREATE TABLE t AS SELECT zeroblob({LARGE})"}, Scripted)

    def test_node_warns_before_a_snapshot_of_its_database_would_fill_the_disk(self) -> None:
        node = self.start_with(self.database(), 2.1)  # it warns below 2.25
        self.assertIn("a snapshot of its database needs", problems_of(node, "disk_low")[""])

    def test_node_does_not_warn_while_a_snapshot_uses_the_space_that_it_had(self) -> None:
        node = self.start_with(self.database(), 2.4)  # it warns below 2.25
        self.patch(node.machine, "snapshot", lambda _version: iter([Deferred()]))
        self.cluster.result(node.check_writes())
        _ = node.snapshot().addErrback(lambda _: None)
        self.cluster.disks[1].capacity = (self.cluster.disks[1].capacity or 0) - LARGE
        self.cluster.run(2.0)
        self.assertEqual(problems_of(node, "disk_low"), {})

    def log_limit(self, kind: Any, spare: float) -> float:
        """Return after how much log a snapshot is due, as a multiple of the state."""
        self.patch(_disk_space, "_DEFAULT_LOG_BYTES", LARGE // 10)
        return round(parts(self.start_with(kind, spare)).space.log_due / LARGE, 1)

    def test_log_of_a_database_grows_to_its_size_on_a_large_disk(self) -> None:
        self.assertAlmostEqual(self.log_limit(self.database(), 20), 1, delta=0.11)

    def test_log_of_a_database_does_not_grow_into_the_space_whose_lack_is_a_problem(self) -> None:
        self.assertEqual(self.log_limit(self.database(), 2.9), 0.1)

    def test_log_of_a_state_in_memory_does_not_grow(self) -> None:
        self.assertEqual(self.log_limit(Blob, 20), 0.1)

    def test_state_in_memory_needs_no_room_for_a_copy(self) -> None:
        self.assertEqual(problems_of(self.start_with(Blob, 1.0), "disk_low"), {})
