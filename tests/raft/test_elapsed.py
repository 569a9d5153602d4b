"""When the cluster time advances, and when it must not."""

from __future__ import annotations

from unittest import TestCase

import pytest

from tests.kits.raft.core_cluster import CoreCluster, Node
from tests.kits.raft.core_scripts import PAST_ELECTION_TIMEOUT, elected_cluster
from zlayer_consensus.errors import InvalidMessage
from zlayer_consensus.raft import AppendRequest, Entry, EntryKind, HeartbeatRequest, NewEntry

LONG = 60.0
"""Seconds: many election timeouts."""
YEAR_MS = 365 * 86_400_000
CENTURIES_MS = 300 * YEAR_MS
ROUNDING = 0.0011
"""Cluster time counts whole milliseconds. The rest is for the errors of floats."""


def record(node: Node) -> float:
    """Have a leader append an entry; return its cluster time in seconds."""
    node.input("propose", [NewEntry(b"x", frees_space=True)], 0)
    return node.core.elapsed_ms / 1000


class ClusterTimeAdvanceTests(TestCase):
    """The cluster time advances only while the leader is able to commit entries."""

    def counted_time(self, cluster: CoreCluster, node: Node, seconds: float) -> float:
        """Advance the clock between two entries, and return how many seconds the leader has counted."""
        before = record(node)
        cluster.advance(seconds)
        return record(node) - before

    def assert_time_advances(self, cluster: CoreCluster, node: Node) -> None:
        self.assertAlmostEqual(LONG, self.counted_time(cluster, node, LONG), delta=ROUNDING)

    def test_cluster_time_advances_while_a_majority_confirms_the_leader(self) -> None:
        for size in (1, 2, 3):
            self.assert_time_advances(*elected_cluster(size))

    def test_cluster_time_advances_with_a_minority_down(self) -> None:
        cluster, leader = elected_cluster()
        cluster[3].crash()
        self.assert_time_advances(cluster, leader)

    def test_cluster_time_accumulates_fractions_of_a_millisecond(self) -> None:
        cluster, leader = elected_cluster(1)
        before = record(leader)
        for _ in range(500):
            cluster.now += 0.0002
            leader.write(b"x")
        self.assertAlmostEqual(500 * 0.0002, record(leader) - before, delta=ROUNDING)

    def test_late_heartbeat_replies_do_not_add_cluster_time_twice(self) -> None:
        """The acknowledgements of a heartbeat round arrive only after the first entry was appended."""
        cluster, leader = elected_cluster()
        leader.input("heartbeat")
        cluster.sleep(1.0)
        first = record(leader)
        cluster.settle()
        self.assertEqual(first, record(leader))

    def test_cluster_time_stops_without_a_majority(self) -> None:
        cluster, leader = elected_cluster()
        before = record(leader)
        cluster.settle()
        cluster.cut()
        cluster.advance(LONG)
        cluster.heal()
        cluster.advance(10.0)
        self.assertLessEqual(record(cluster.leader()), before + 10.0)

    def assert_time_stops(self, cluster: CoreCluster, leader: Node) -> None:
        """Assert that the cluster time stands still after an election timeout, although the node still leads."""
        cluster.advance(PAST_ELECTION_TIMEOUT)
        before = leader.core.advance_time(cluster.now)
        cluster.advance(1.0)
        self.assertEqual((leader.core.advance_time(cluster.now), leader.core.leads), (before, True))

    def test_cluster_time_stops_at_a_sole_voter_whose_disk_hangs(self) -> None:
        cluster, leader = elected_cluster(1)
        leader.hold_disk = True
        leader.propose(b"waits")
        self.assert_time_stops(cluster, leader)

    def test_cluster_time_stops_at_a_sole_voter_whose_disk_is_full(self) -> None:
        cluster, leader = elected_cluster(1)
        leader.input("space", True)
        self.assert_time_stops(cluster, leader)

    def test_cluster_time_stops_while_it_is_held(self) -> None:
        cluster, leader = elected_cluster(1)
        leader.core.hold_time(True)
        self.assert_time_stops(cluster, leader)
        leader.core.hold_time(False)
        self.assertAlmostEqual(1.0, self.counted_time(cluster, leader, 1.0), delta=ROUNDING)

    def test_cluster_time_advances_between_entries_only_at_the_leader(self) -> None:
        cluster, leader = elected_cluster()
        recorded = record(leader)
        cluster.settle()
        cluster.sleep(1.0)
        self.assertAlmostEqual(recorded + 1.0, leader.core.advance_time(cluster.now) / 1000, delta=ROUNDING)
        self.assertEqual(recorded, cluster[2].core.advance_time(cluster.now) / 1000)

    def test_cluster_time_stops_while_no_heartbeat_round_is_confirmed(self) -> None:
        """Replies to appends keep the leader in office, but it can serve no reads."""
        cluster, leader = elected_cluster()
        cluster.loses = lambda each: isinstance(each.message, HeartbeatRequest)
        for _ in range(6):
            leader.write(b"x", seconds=1.0)
        *_, before_last, last = [entry.elapsed_ms for entry in leader.machine]
        self.assertEqual((len(leader.commands), last), (6, before_last))

    def test_clock_jump_adds_at_most_one_election_timeout_to_cluster_time(self) -> None:
        """The clock jumps when a suspended machine resumes, for example."""
        for size in (1, 3):
            cluster, leader = elected_cluster(size)
            before = record(leader)
            cluster.settle()
            leader.input("heartbeat")
            cluster.sleep(7200.0)
            cluster.settle()
            self.assertLessEqual(record(leader) - before, cluster.config.election_timeout_max)

    @pytest.mark.slow
    def test_cluster_time_stops_while_nothing_can_be_committed(self) -> None:
        """Heartbeats need no disk. A session that cannot write because the disks hang must not expire."""
        for size in (1, 3):
            cluster, leader = elected_cluster(size)
            for node in cluster.nodes.values():
                node.hold_disk = True
            self.assertLessEqual(self.counted_time(cluster, leader, LONG), cluster.config.election_timeout_max + 0.001)
            for node in cluster.nodes.values():
                node.hold_disk = False
            cluster.advance(5.0)
            self.assert_time_advances(cluster, cluster.leader())

    @pytest.mark.slow
    def test_cluster_time_stops_while_full_disks_block_writes(self) -> None:
        cluster, _ = elected_cluster()
        for node in cluster.nodes.values():
            node.input("space", True)
        cluster.advance(1.0)
        self.assertEqual(0.0, self.counted_time(cluster, cluster.leader(), LONG))
        for node in cluster.nodes.values():
            node.input("space", False)
        cluster.advance(1.0)
        self.assert_time_advances(cluster, cluster.leader())


class ClusterTimeInLogTests(TestCase):
    """Entries and snapshots carry the cluster time across restarts and leader changes."""

    def elapsed(self, node: Node) -> list[int]:
        """Return the elapsed time in each command that was applied."""
        return [entry.elapsed_ms for entry in node.machine if entry.kind == EntryKind.COMMAND]

    def test_wall_clock_does_not_affect_cluster_time(self) -> None:
        cluster, leader = elected_cluster()
        for time_ms in (1_000_000, CENTURIES_MS, 5):
            leader.propose(b"x", time_ms=time_ms)
            cluster.advance(1.0)
        first, second, third = self.elapsed(leader)
        # The commands are a second apart, give or take a heartbeat interval.
        self.assertTrue(800 <= second - first <= 1200 and 800 <= third - second <= 1200, self.elapsed(leader))
        commands = [entry for entry in cluster[2].machine if entry.kind == EntryKind.COMMAND]
        self.assertEqual([1_000_000, CENTURIES_MS, 5], [entry.time_ms for entry in commands])

    @pytest.mark.slow
    def test_new_leader_does_not_add_idle_time_missing_from_the_log(self) -> None:
        """Adding the idle time would expire the restarted leader's leases as soon as another member leads."""
        cluster, leader = elected_cluster()
        cluster.advance(120.0)
        leader.restart()
        cluster.elect(1)
        granted, at = record(leader), cluster.now
        cluster.settle()
        leader.input("transfer", "transfer", 2)
        cluster.settle()
        self.assertLessEqual(record(cluster[2]) - granted, cluster.now - at + 0.001)
        self.assertEqual(2, cluster.leader().id)

    @pytest.mark.slow
    def test_cluster_time_continues_from_stored_value_after_all_nodes_restart(self) -> None:
        cluster, leader = elected_cluster()
        cluster.advance(100.0)
        leader.propose(b"x")
        cluster.advance(LONG)
        [stored] = self.elapsed(leader)
        for node in cluster.nodes.values():
            node.crash()
        cluster.sleep(24 * 3600.0)
        for node in cluster.nodes.values():
            node.start()
        self.assertEqual({stored}, {node.core.elapsed_ms for node in cluster.nodes.values()})
        cluster.advance(10.0)
        cluster.leader().write(b"y")
        first, second = self.elapsed(cluster.leader())
        self.assertTrue(first <= second <= first + 10_000, (first, second))

    def test_snapshot_carries_the_cluster_time(self) -> None:
        cluster = CoreCluster(3, max_in_snapshot_log_to_keep=0)
        leader = cluster.elect(1)
        cluster[3].crash()
        cluster.advance(100.0)
        leader.propose(b"x")
        cluster.advance(1.0)
        point = leader.snapshot()
        cluster[3].start()
        cluster[3].input("install", point)
        self.assertEqual(self.elapsed(leader), [point.elapsed_ms])
        self.assertEqual(point.elapsed_ms, cluster[3].core.elapsed_ms)


class ExtremeClusterTimeTests(TestCase):
    """An entry has a cluster time that is far ahead of the follower's."""

    def append(self, leader: Node, term: int, elapsed_ms: int) -> AppendRequest:
        """Return an append of one more entry."""
        last = leader.core.last
        entry = Entry.make(last.index + 1, term, EntryKind.COMMAND, b"", elapsed_ms=elapsed_ms)
        return AppendRequest(term, stream=99, seq=0, prev=last, entries=(entry,), commit=0)

    def test_append_with_overflowing_time_is_refused_without_effect(self) -> None:
        cluster, leader = elected_cluster()
        before = cluster[2].core.elapsed_ms, cluster[2].core.last
        with self.assertRaises(InvalidMessage):
            cluster[2].input("request", 0, 1, self.append(leader, leader.core.term, 1 << 62))
        self.assertEqual(before, (cluster[2].core.elapsed_ms, cluster[2].core.last))

    def test_follower_accepts_entries_with_a_time_centuries_ahead_of_its_own(self) -> None:
        cluster, leader = elected_cluster()
        cluster[3].crash()
        assert leader.core._s.leader is not None
        leader.core._s.leader.counted += CENTURIES_MS / 1000
        leader.write(b"x")
        leader.write(b"y")
        leader.input("transfer", "transfer", 2)
        cluster.settle()
        cluster[3].start()
        cluster.advance(1.0)
        self.assertEqual([b"x", b"y"], cluster[3].commands)

    def test_cluster_time_of_truncated_entries_is_discarded(self) -> None:
        cluster, leader = elected_cluster()
        cluster.send_request(3, 1, self.append(leader, leader.core.term, CENTURIES_MS))
        cluster[3].crash()
        leader.input("transfer", "transfer", 2)
        cluster.settle()
        cluster[3].start()
        cluster.advance(1.0)
        cluster[2].input("transfer", "transfer", 3)
        cluster.settle()
        cluster[3].write(b"x")
        self.assertEqual([b"x"], cluster[3].commands)
        self.assertLess(cluster[3].core.elapsed_ms, 60_000)
