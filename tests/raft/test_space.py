"""How full disks affect replication, proposals and leadership (S-10)."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_cluster import CoreCluster, Node, member
from tests.kits.raft.core_scripts import cluster_with_commands, elected_cluster, numbers, voters
from zlayer_consensus.errors import OutOfSpace
from zlayer_consensus.raft import CANNOT_LEAD, AddLearner, AppendReply, AppendRequest, NewEntry, Role, TimeoutNowRequest


def fill_disks(cluster: CoreCluster, *node_ids: int) -> None:
    """Report that the disks of these nodes are full."""
    for node_id in node_ids:
        cluster[node_id].input("space", True)


def with_full_disks(*node_ids: int) -> CoreCluster:
    """Return a cluster with some commands, in which all nodes know that these disks are full."""
    cluster = cluster_with_commands()
    for node_id in node_ids:
        fill_disks(cluster, node_id)
        cluster.advance(0.5)
    return cluster


def propose_freeing(node: Node, payload: bytes) -> None:
    """Propose a command that frees space."""
    node.input("propose", [NewEntry(payload, frees_space=True)], 0)


class FullFollowerTests(TestCase):
    """The disk of a follower is full (S-10)."""

    def test_full_follower_gets_no_entries_while_the_others_are_a_majority(self) -> None:
        cluster = with_full_disks(3)
        before = cluster[3].core.last
        cluster[1].propose(*numbers(5))
        cluster.advance(2.0)
        self.assertEqual((cluster[1].core.last.index, before), (cluster[1].core.commit_index, cluster[3].core.last))
        self.assertTrue(cluster[1].core.progress()[3].full)
        self.assertEqual(((), 1), (cluster[1].core.full_members, cluster.leader().id))

    def test_full_follower_refuses_entries_and_reports_that_it_is_full(self) -> None:
        cluster = cluster_with_commands()
        before = cluster[3].core.last
        fill_disks(cluster, 3)
        cluster[1].write(b"x")
        self.assertEqual((before, True), (cluster[3].core.last, cluster[1].core.progress()[3].full))
        self.assertEqual(cluster[1].core.last.index, cluster[1].core.commit_index)

    def test_full_follower_does_not_report_success_for_entries_that_it_refuses(self) -> None:
        cluster, leader = elected_cluster(3)
        fill_disks(cluster, 3)
        leader.propose(b"x")
        reply = cluster.send_request(3, 1, cluster.sent(AppendRequest, 1, 3)[0].message)
        self.assertEqual((False, True), (reply.success, reply.full))

    def test_leader_does_not_flood_a_full_follower_with_appends(self) -> None:
        cluster = with_full_disks(3)
        asked = cluster.delivered[AppendReply]
        cluster[1].propose(b"x")
        cluster.advance(2.0)
        # The bound is below the number of heartbeats in that time, which is ten.
        self.assertLess(cluster.delivered[AppendReply] - asked, 8)

    def test_full_follower_acknowledges_entries_that_it_already_has(self) -> None:
        cluster = cluster_with_commands()
        (again,) = (cluster[1].core.entries(2, 2, 1 << 20) or [])[:1]
        fill_disks(cluster, 3)
        prev = cluster[1].disk.written.entries[0].id
        request = AppendRequest(cluster[1].core.term, stream=99, seq=0, prev=prev, entries=(again,), commit=0)
        reply = cluster.send_request(3, 1, request)
        self.assertEqual((True, False, 2), (reply.success, reply.full, reply.match))

    def test_follower_catches_up_when_it_has_space_again(self) -> None:
        cluster = with_full_disks(3)
        cluster[1].propose(*numbers(5))
        cluster.advance(1.0)
        cluster[3].input("space", False)
        cluster.advance(1.0)
        self.assertEqual((cluster[1].core.last, False), (cluster[3].core.last, cluster[1].core.progress()[3].full))

    def test_follower_gets_the_entries_that_it_has_refused_as_soon_as_it_reports_space(self) -> None:
        """No later write shows the leader that they are missing."""
        cluster = cluster_with_commands()
        fill_disks(cluster, 3)
        cluster[1].write(b"refused")
        cluster[3].input("space", False)
        cluster[1].input("heartbeat")
        cluster.settle()
        self.assertEqual(cluster[3].core.last, cluster[1].core.last)

    def test_full_follower_is_sent_a_snapshot(self) -> None:
        """The entries that a full follower has missed may free space, so the leader still sends it a snapshot."""
        cluster = with_full_disks(3)
        cluster[1].write(*numbers(5), seconds=0.5)
        cluster[1].snapshot()
        cluster.advance(0.5)
        self.assertEqual(
            (cluster[1].core.commit_index, True),
            (cluster[3].core.commit_index, cluster[1].core.progress()[3].full),
        )
        behind = cluster[3].core.last
        cluster[1].write(b"x", seconds=0.5)
        self.assertEqual(behind, cluster[3].core.last)

    def test_full_follower_gets_entries_again_when_the_others_are_full_too(self) -> None:
        """Once no majority has free space, a command that frees space must also reach the full follower.

        The leader does not wait for the snapshot in transfer, which may not fit on that disk.
        """
        cluster = cluster_with_commands()
        cluster.hold_transfers = True
        fill_disks(cluster, 3)
        cluster.advance(0.5)
        cluster[1].write(*numbers(5), seconds=0.5)
        cluster[1].snapshot()
        cluster.advance(0.5)
        self.assertEqual("snapshot", cluster[1].core.progress()[3].state)
        fill_disks(cluster, 1, 2)
        cluster.advance(0.5)
        propose_freeing(cluster.leader(), b"delete")
        cluster.advance(0.5)
        self.assertEqual(b"delete", cluster[3].commands[-1])

    def test_one_full_member_of_four_does_not_block_writes(self) -> None:
        cluster = cluster_with_commands(4)
        fill_disks(cluster, 4)
        cluster.advance(0.5)
        cluster[1].write(b"x", seconds=0.5)
        self.assertEqual((cluster[1].core.last.index, ()), (cluster[1].core.commit_index, cluster[1].core.full_members))

    def test_full_followers_can_elect_a_leader(self) -> None:
        cluster = cluster_with_commands()
        fill_disks(cluster, 2, 3)
        cluster[1].crash()
        cluster.advance(10)
        self.assertIn(Role.LEADER, (cluster[2].role, cluster[3].role))

    def test_full_follower_acknowledges_a_repeated_append_whether_its_entries_are_committed_or_purged(self) -> None:
        cluster, leader = elected_cluster(3, max_in_snapshot_log_to_keep=0)
        leader.propose(b"a")
        append = cluster.sent(AppendRequest, 1, 3)[0].message
        self.assertTrue(cluster.send_request(3, 1, append).success)
        fill_disks(cluster, 3)
        self.assertTrue(cluster.send_request(3, 1, append).success)

        cluster[3].input("space", False)
        leader.write(b"b", seconds=0.5)
        cluster[3].snapshot()
        fill_disks(cluster, 3)
        self.assertTrue(cluster.send_request(3, 1, append).success)

    def test_each_of_two_full_followers_is_sent_a_snapshot(self) -> None:
        cluster = cluster_with_commands(5)
        fill_disks(cluster, 4, 5)
        cluster.advance(0.5)
        cluster[1].write(b"a")
        cluster[1].snapshot()
        self.assertEqual({transfer.request.peer for transfer in cluster.transfers}, {4, 5})

    def test_full_follower_that_restarts_learns_the_commit_index(self) -> None:
        """It needs an append without entries to verify its log."""
        cluster = cluster_with_commands()
        cluster[1].write(b"a")
        cluster[3].restart()
        fill_disks(cluster, 3)
        cluster.advance(1.0)
        self.assertEqual(cluster[3].commands, cluster[1].commands)

    def test_full_follower_that_is_needed_gets_the_log_in_place_of_a_snapshot_unless_that_is_purged(self) -> None:
        """Node 3 lacks one entry. The snapshot in transfer may not fit on its disk."""
        for is_purged in (False, True):
            with self.subTest(is_purged=is_purged):
                cluster = with_full_disks(3)
                cluster.hold_transfers = True
                leader = cluster[1]
                leader.write(b"missed")
                missed = leader.snapshot().last.index
                leader.input("purge", missed if is_purged else missed - 1, needs_space=True)

                fill_disks(cluster, 2)
                cluster.advance(0.5)
                self.assertEqual(len(cluster.transfers), 1)
                self.assertEqual(leader.core.progress()[3].state, "snapshot" if is_purged else "replicate")

    def test_snapshot_transfer_to_a_full_follower_goes_on_while_the_others_are_a_majority(self) -> None:
        cluster = with_full_disks(3)
        cluster.hold_transfers = True
        cluster[1].write(b"missed")
        cluster[1].snapshot()
        cluster[1].write(b"later", seconds=0.5)
        self.assertEqual(len(cluster.transfers), 1)

    def test_blank_member_starts_from_the_snapshot_unless_it_is_full_and_no_majority_has_space(self) -> None:
        """The old entries may have been written for older code. But only entries can be stored in the reserve."""
        for full, gets_snapshot in (((), True), ((4,), True), ((2, 3), True), ((2, 3, 4), False)):
            with self.subTest(full=full):
                cluster = cluster_with_commands()
                cluster[1].snapshot()
                blank = cluster.add_blank(4)
                cluster.hold_transfers = True
                fill_disks(cluster, *full)
                cluster.advance(0.5)

                cluster[1].change("add", AddLearner(member(4)))
                cluster.advance(0.5)
                self.assertEqual(cluster[1].core.progress()[4].state == "snapshot", gets_snapshot)
                self.assertEqual(blank.machine, [] if gets_snapshot else cluster[1].machine)


class FullLeaderTests(TestCase):
    """The disk of the leader is full, or the disks of a majority are (S-10)."""

    def test_full_leader_transfers_leadership_to_a_voter_with_space(self) -> None:
        cluster = with_full_disks(2)
        fill_disks(cluster, 1)
        cluster.advance(0.5)
        self.assertEqual((3, Role.FOLLOWER), (cluster.leader().id, cluster[1].role))

    def test_full_leader_refuses_new_proposals_until_it_is_replaced(self) -> None:
        cluster = cluster_with_commands()
        cluster.hold_transfers = True
        cluster[2].hold_disk = cluster[3].hold_disk = True
        cluster[1].propose(b"in flight")
        fill_disks(cluster, 1)
        self.assertIsNone(cluster[1].propose(b"x"))
        cluster[2].hold_disk = cluster[3].hold_disk = False
        cluster.advance(0.5)
        self.assertNotEqual(1, cluster.leader().id)
        self.assertEqual(b"in flight", cluster.leader().commands[-1])

    def test_leader_keeps_leading_and_refuses_proposals_when_all_disks_are_full(self) -> None:
        cluster = with_full_disks(2, 3, 1)
        cluster.advance(5.0)
        self.assertEqual((1, (1, 2, 3)), (cluster.leader().id, cluster[1].core.full_members))
        self.assertIsNone(cluster[1].propose(b"x"))
        error = cluster[1].refused["propose"]
        assert isinstance(error, OutOfSpace)
        self.assertEqual((1, 2, 3), error.nodes)

    def test_leadership_does_not_rotate_among_full_members(self) -> None:
        """All disks fill at the same moment, so each node may at first believe that another has space."""
        cluster = cluster_with_commands()
        fill_disks(cluster, 1, 2, 3)
        cluster.advance(1.0)
        term = cluster.leader().core.term
        cluster.advance(30.0)
        self.assertEqual(term, cluster.leader().core.term)

    def test_leader_refuses_proposals_when_a_majority_of_followers_is_full(self) -> None:
        cluster = with_full_disks(2, 3)
        self.assertEqual((1, (2, 3)), (cluster.leader().id, cluster[1].core.full_members))
        self.assertIsNone(cluster[1].propose(b"x"))

    def test_reads_succeed_when_all_disks_are_full(self) -> None:
        cluster = with_full_disks(2, 3, 1)
        cluster[1].input("read", "here")
        cluster[2].input("read", "there")
        cluster.advance(0.5)
        self.assertIn("here", cluster[1].reads)
        self.assertIn("there", cluster[2].reads)

    def test_command_that_frees_space_is_committed_when_all_disks_are_full(self) -> None:
        cluster = with_full_disks(2, 3, 1)
        propose_freeing(cluster[1], b"delete")
        cluster.advance(0.5)
        self.assertEqual([b"delete"] * 3, [cluster[i].commands[-1] for i in (1, 2, 3)])

    def test_earlier_proposals_are_committed_with_a_command_that_frees_space(self) -> None:
        """Entries commit in order, so an uncommitted earlier proposal would block the command forever."""
        cluster = cluster_with_commands()
        fill_disks(cluster, 2, 3)
        cluster[1].propose(*numbers(5))
        propose_freeing(cluster[1], b"delete")
        cluster.advance(1.0)
        # The cluster has started with six commands.
        self.assertEqual([[*numbers(6), *numbers(5), b"delete"]] * 3, [cluster[i].commands for i in (1, 2, 3)])

    def test_batch_with_an_ordinary_command_is_refused_whole_when_disks_are_full(self) -> None:
        cluster = with_full_disks(2, 3, 1)
        effects = cluster[1].input("propose", [NewEntry(b"delete", frees_space=True), NewEntry(b"put")], 0)
        self.assertIsNone(effects.proposed)

    def test_new_leader_is_elected_and_serves_reads_when_all_disks_are_full(self) -> None:
        """The new leader writes its no-op entry to the reserved disk space."""
        cluster = with_full_disks(2, 3, 1)
        cluster[1].crash()
        cluster.advance(10)
        leader = cluster.leader()
        self.assertTrue(leader.core.leads)
        leader.input("read", "r")
        cluster.advance(0.5)
        self.assertIn("r", leader.reads)

    def test_writes_resume_when_a_majority_has_space(self) -> None:
        cluster = with_full_disks(2, 3, 1)
        cluster[2].input("space", False)
        cluster.advance(0.5)
        cluster[3].input("space", False)
        cluster.advance(6.5)  # more than two election timeouts, for the transfer
        leader = cluster.leader()
        self.assertIn(leader.id, (2, 3), "node 1 is still full, so it transferred leadership")
        leader.write(b"x", seconds=0.5)
        self.assertEqual(b"x", leader.commands[-1])
        self.assertEqual(leader.core.last.index, leader.core.commit_index)

    def test_leader_accepts_proposals_as_soon_as_a_majority_has_reported_space(self) -> None:
        cluster = with_full_disks(2, 3)
        cluster[3].input("space", False)
        cluster[1].input("heartbeat")
        cluster.settle()
        self.assertIsNotNone(cluster[1].propose(b"x"))

    def test_full_sole_voter_stays_leader_and_can_free_space(self) -> None:
        cluster = cluster_with_commands(1)
        fill_disks(cluster, 1)
        cluster.advance(1.0)
        self.assertEqual((1, (1,)), (cluster.leader().id, cluster[1].core.full_members))
        propose_freeing(cluster[1], b"delete")
        cluster.advance(0.5)
        self.assertEqual(b"delete", cluster[1].commands[-1])
        cluster[1].input("space", False)
        cluster[1].write(b"x", seconds=0.5)
        self.assertEqual(b"x", cluster[1].commands[-1])

    def test_full_leader_does_not_hand_over_to_a_voter_that_cannot_lead(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.core.rank_voters({1: 1, 2: CANNOT_LEAD, 3: CANNOT_LEAD})
        fill_disks(cluster, 1)
        self.assertIsNone(leader.core.transferring)

    def test_full_leader_accepts_commands_that_free_space_after_a_handover_has_failed(self) -> None:
        """It refuses all proposals during a handover, so it must not start the next one at once."""
        cluster, leader = elected_cluster(3)
        cluster.loses = lambda each: isinstance(each.message, TimeoutNowRequest)
        fill_disks(cluster, 1)
        cluster.advance(cluster.config.election_timeout_max + 1.0)
        propose_freeing(leader, b"delete")
        cluster.settle()
        self.assertEqual(leader.commands, [b"delete"])

        cluster.loses = lambda _: False
        cluster.advance(2 * cluster.config.election_timeout_max)
        self.assertIsNot(cluster.leader(), leader)

    def test_full_leader_does_not_replace_a_transfer_that_is_under_way(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.input("transfer", "transfer", 3)
        fill_disks(cluster, 1)
        cluster.advance(0.5)
        self.assertEqual(leader.done, {"transfer": 3})

    def test_transfer_without_a_target_chooses_a_full_voter_only_if_all_are_full(self) -> None:
        for full, targets in (((2,), {3}), ((3,), {2}), ((2, 3), {2, 3})):
            with self.subTest(full=full):
                leader = with_full_disks(*full)[1]
                leader.input("transfer", "transfer", None)
                self.assertIn(leader.core.transferring, targets)

    def test_full_leader_that_cannot_hand_over_refuses_proposals_although_the_others_have_space(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.core.rank_voters({1: 1, 2: CANNOT_LEAD, 3: CANNOT_LEAD})
        fill_disks(cluster, 1)
        self.assertIsNone(leader.propose(b"x"))
        self.assertIsInstance(leader.refused["propose"], OutOfSpace)

    def test_full_leader_hands_over_soon_after_another_voter_has_space_again(self) -> None:
        cluster = with_full_disks(2, 3, 1)
        cluster[3].input("space", False)
        cluster.advance(1.0)
        self.assertEqual(cluster.leader().id, 3)

    def test_writes_resume_when_the_full_members_have_lost_their_votes(self) -> None:
        cluster = with_full_disks(2, 3)
        cluster[1].change("shrink", voters(1, retain=True))
        cluster.advance(0.5)
        self.assertIn("shrink", cluster[1].done)
        self.assertIsNotNone(cluster[1].propose(b"x"))
