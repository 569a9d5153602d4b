"""A leader steps down if its heartbeats get replies, but its entries do not arrive."""

from __future__ import annotations

from collections.abc import Callable
from unittest import TestCase

from tests.kits.raft.core_cluster import CoreCluster, Envelope, Node
from tests.kits.raft.core_scripts import elected_cluster
from zlayer_consensus.raft import AppendRequest, Role

LIMIT = 9.0
"""The seconds without progress after which a leader steps down: three times the longest election timeout."""


def is_append_of_node_1(envelope: Envelope) -> bool:
    return envelope.source == 1 and isinstance(envelope.message, AppendRequest)


def stuck(size: int = 3) -> tuple[CoreCluster, Node]:
    """Return a cluster whose leader has an entry, and loses all appends."""
    cluster, leader = elected_cluster(size)
    cluster.loses = is_append_of_node_1
    leader.write(b"large")
    return cluster, leader


class NoProgressTests(TestCase):
    """A leader is stuck if its appends are lost, although its heartbeats get replies."""

    def test_leader_that_cannot_replicate_is_replaced(self) -> None:
        cluster, leader = stuck()
        cluster.advance(LIMIT - 0.1)
        self.assertIs(leader.role, Role.LEADER)
        cluster.advance(0.5)
        self.assertEqual([each.reason for each in leader.stepped_down], ["no_progress"])
        cluster.advance(4.0)
        self.assertNotEqual(cluster.leader().id, 1)

    def test_leader_that_stepped_down_for_lack_of_progress_campaigns_again_after_a_delay(self) -> None:
        """The former leader has the longest log, so no other node can be elected after node 3 fails."""
        cluster, leader = stuck()
        cluster.advance(LIMIT + 0.4)
        cluster[3].crash()
        cluster.loses = lambda _: False
        cluster.advance(LIMIT - 1.0)
        self.assertIsNot(leader.role, Role.LEADER)
        cluster.advance(5.0)
        self.assertEqual(cluster[2].commands, [b"large"])

    def test_stuck_leader_keeps_leading_only_while_a_follower_receives_new_bytes(self) -> None:
        """A large entry that arrives slowly is progress, but receiving the same bytes again is not."""
        cluster, leader = stuck()
        after = leader.core.commit_index
        for size in range(1, 30):
            leader.core.progressed(2, (after, size), cluster.now)
            cluster.advance(1.0)
        self.assertIs(leader.role, Role.LEADER)
        for size in range(1, 11):  # the same bytes again, for longer than LIMIT
            leader.core.progressed(2, (after, size), cluster.now)
            cluster.advance(1.0)
        self.assertIsNot(leader.role, Role.LEADER)

    def test_stuck_leader_keeps_leading_if_the_others_are_not_a_majority(self) -> None:
        cluster, leader = stuck(2)
        cluster.advance(60.0)
        self.assertEqual(leader.stepped_down, [])

    def test_leader_keeps_leading_if_only_the_disks_of_followers_are_slow(self) -> None:
        cluster, leader = elected_cluster()
        cluster[2].hold_disk = cluster[3].hold_disk = True
        leader.write(b"x")
        cluster.advance(60.0)
        self.assertEqual(leader.stepped_down, [])

    def test_no_progress_timeout_starts_with_the_first_write_after_an_idle_period(self) -> None:
        cluster, leader = elected_cluster()
        cluster.advance(60.0)
        cluster.loses = lambda envelope: isinstance(envelope.message, AppendRequest)
        leader.write(b"x")
        cluster.advance(LIMIT - 0.1)
        self.assertEqual(leader.stepped_down, [])

    def test_each_commit_restarts_the_no_progress_timeout_although_later_entries_wait(self) -> None:
        """Under constant load, there is no moment at which all entries are committed."""
        cluster, leader = elected_cluster()
        leader.propose(b"first")
        first = cluster.sent(AppendRequest)
        leader.propose(b"second")
        cluster.wire.clear()
        cluster.advance(LIMIT / 2)
        cluster.wire += first
        cluster.settle()
        self.assertEqual((leader.commands, leader.core.commit_wait(cluster.now)), ([b"first"], 0))

    def test_new_leader_keeps_leading_while_followers_receive_an_entry_of_an_earlier_term(self) -> None:
        """They have entries beyond its commit index, but nothing commits until they have its no-op, too."""
        cluster = CoreCluster(3, logs={1: [1, 1], 2: [], 3: []}, max_payload_entries=1)
        large = cluster[1].core.last.index
        leader = cluster.elect(1, settle=False)
        while any(peer.match_index < large - 1 for peer in leader.core.progress().values()):
            cluster.sync()
            cluster.deliver(cluster.wire[0])
        cluster.loses = is_append_of_node_1

        for size in range(1, int(LIMIT) + 3):
            leader.core.progressed(2, (large - 1, size), cluster.now)
            cluster.advance(1.0)
        self.assertEqual((leader.stepped_down, leader.commands), ([], []))

    def leads_despite(self, reports: Callable[[int, int], tuple[int, int] | None]) -> bool:
        """Return whether a stuck leader stays, if node 2 reports something each second about what has arrived.

        :param reports: returns that, from the match index and the second.
        """
        cluster, leader = elected_cluster(3)
        cluster.loses = is_append_of_node_1
        match_index = leader.core.last.index
        for second in range(2 * int(LIMIT)):
            leader.core.progressed(2, reports(match_index, second), cluster.now)
            leader.propose(b"large")
            cluster.advance(1.0)
        return leader.stepped_down == []

    def test_follower_that_waits_for_its_disk_counts_as_progress(self) -> None:
        self.assertTrue(self.leads_despite(lambda match_index, second: None))

    def test_same_bytes_of_the_same_append_do_not_count_as_progress(self) -> None:
        self.assertFalse(self.leads_despite(lambda match_index, second: (match_index, 100)))

    def test_bytes_of_an_append_count_as_progress_only_if_the_earlier_appends_have_arrived(self) -> None:
        """These appends never time out here, as when the driver sees some of their bytes arrive."""
        for appends_before, stays in ((0, True), (1, False)):
            with self.subTest(appends_before=appends_before):
                cluster, leader = elected_cluster(3)
                after = leader.core.last.index + appends_before
                leader.propose(b"first")
                leader.propose(b"second")
                cluster.wire.clear()
                for size in range(1, int(LIMIT) + 3):
                    leader.core.progressed(2, (after, size), cluster.now)
                    cluster.advance(1.0)
                self.assertEqual(leader.stepped_down == [], stays)

    def test_bytes_at_another_position_count_as_progress_even_if_they_are_fewer(self) -> None:
        """That is the position of a snapshot, which is beyond the match index."""
        self.assertTrue(self.leads_despite(lambda match_index, second: (match_index + 1 + second, 100 - second)))


class SecondFaultTests(TestCase):
    """A stuck leader is replaced despite a second fault, as long as a majority of the voters is healthy."""

    def check_replaced(self, cluster: CoreCluster, leader: Node) -> None:
        cluster.advance(LIMIT + 0.5)
        self.assertEqual([each.reason for each in leader.stepped_down], ["no_progress"])
        cluster.advance(8.0)
        cluster.leader().write(b"next", seconds=0.5)
        self.assertEqual(cluster[3].commands[-1:], [b"next"])

    def test_stuck_leader_steps_down_although_the_disk_of_a_follower_is_full(self) -> None:
        cluster, leader = stuck(5)
        cluster[5].input("space", True)
        self.check_replaced(cluster, leader)

    def test_stuck_leader_steps_down_although_the_disk_of_a_follower_hangs(self) -> None:
        cluster, leader = elected_cluster(5)
        cluster[5].hold_disk = True
        leader.write(b"small")
        cluster.loses = is_append_of_node_1
        leader.write(b"large")
        self.check_replaced(cluster, leader)

    def test_stuck_leader_steps_down_although_one_follower_receives_bytes(self) -> None:
        cluster, leader = stuck(5)
        for size in range(1, 11):  # for longer than LIMIT
            leader.core.progressed(5, (leader.core.commit_index, size), cluster.now)
            cluster.advance(1.0)
        self.assertEqual([each.reason for each in leader.stepped_down], ["no_progress"])

    def test_stuck_leader_steps_down_although_its_own_disk_is_full(self) -> None:
        cluster, leader = stuck()
        leader.input("space", True)
        self.check_replaced(cluster, leader)

    def test_stuck_leader_steps_down_although_its_own_disk_hangs(self) -> None:
        cluster, leader = elected_cluster()
        cluster.loses, leader.hold_disk = is_append_of_node_1, True
        leader.write(b"large")
        self.check_replaced(cluster, leader)

    def test_stuck_leader_keeps_leading_if_healthy_voters_are_not_a_majority(self) -> None:
        cluster, leader = stuck(5)
        cluster[4].input("space", True)
        cluster[5].input("space", True)
        cluster.advance(60.0)
        self.assertEqual(leader.stepped_down, [])

    def test_time_for_which_followers_were_full_does_not_count_against_the_leader(self) -> None:
        cluster, leader = stuck(5)
        cluster[4].input("space", True)
        cluster[5].input("space", True)
        cluster.advance(LIMIT + 0.5)
        cluster[5].input("space", False)
        cluster.advance(1.0)
        self.assertEqual(leader.stepped_down, [])
