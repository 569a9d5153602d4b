"""How full disks affect replication, proposals and leadership (S-10)."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.core_cluster import CoreCluster, Node
from tests.kits.core_scripts import numbers, written
from zlayer_consensus.errors import OutOfSpace
from zlayer_consensus.raft import AppendReply, AppendRequest, NewEntry, Role


def fill_disks(c: CoreCluster, *node_ids: int) -> None:
    """Report that the disks of these nodes are full."""
    for node_id in node_ids:
        c[node_id].input("space", True)


def with_full_disks(*node_ids: int) -> CoreCluster:
    """Return a cluster with some commands, in which all nodes know that these disks are full."""
    c = written()
    for node_id in node_ids:
        fill_disks(c, node_id)
        c.advance(0.5)
    return c


def propose_freeing(node: Node, payload: bytes) -> None:
    """Propose a command that frees space."""
    node.input("propose", [NewEntry(payload, propose_freeing=True)], 0)


class FollowerTests(TestCase):
    """The disk of a follower is full (S-10)."""

    def test_full_follower_gets_no_entries_while_the_others_are_a_majority(self) -> None:
        c = with_full_disks(3)
        before = c[3].core.last
        c[1].propose(*numbers(5))
        c.advance(2.0)
        self.assertEqual((c[1].core.last.index, before), (c[1].core.commit_index, c[3].core.last))
        self.assertTrue(c[1].core.progress()[3].with_full_disks)
        self.assertEqual(((), 1), (c[1].core.full_members, c.leader().id))

    def test_full_follower_refuses_entries_and_reports_that_it_is_full(self) -> None:
        c = written()
        before = c[3].core.last
        fill_disks(c, 3)
        c[1].write(b"x")
        self.assertEqual((before, True), (c[3].core.last, c[1].core.progress()[3].with_full_disks))
        self.assertEqual(c[1].core.last.index, c[1].core.commit_index)

    def test_leader_does_not_flood_a_full_follower_with_appends(self) -> None:
        c = with_full_disks(3)
        asked = c.delivered[AppendReply]
        c[1].propose(b"x")
        c.advance(2.0)
        self.assertLess(c.delivered[AppendReply] - asked, 8)

    def test_full_follower_acknowledges_entries_that_it_already_has(self) -> None:
        c = written()
        (again,) = (c[1].core.entries(2, 2, 1 << 20) or [])[:1]
        fill_disks(c, 3)
        prev = c[1].disk.written.entries[0].id
        request = AppendRequest(c[1].core.term, 99, 0, prev, (again,), 0)
        reply = c.ask(3, 1, request)
        self.assertEqual((True, False, 2), (reply.success, reply.with_full_disks, reply.match))

    def test_follower_catches_up_when_it_has_space_again(self) -> None:
        c = with_full_disks(3)
        c[1].propose(*numbers(5))
        c.advance(1.0)
        c[3].input("space", False)
        c.advance(1.0)
        self.assertEqual((c[1].core.last, False), (c[3].core.last, c[1].core.progress()[3].with_full_disks))

    def test_full_follower_is_sent_a_snapshot(self) -> None:
        """The entries that it misses may free space. The follower itself decides whether the snapshot fits."""
        c = with_full_disks(3)
        c[1].write(*numbers(5), seconds=0.5)
        c[1].snapshot()
        c.advance(0.5)
        self.assertEqual(
            (c[1].core.commit_index, True), (c[3].core.commit_index, c[1].core.progress()[3].with_full_disks)
        )
        behind = c[3].core.last
        c[1].write(b"x", seconds=0.5)
        self.assertEqual(behind, c[3].core.last)

    def test_full_follower_gets_entries_again_when_the_others_are_full_too(self) -> None:
        """The snapshot in transfer may not fit, and the others are no longer a majority with free space."""
        c = written()
        c.hold_transfers = True
        fill_disks(c, 3)
        c.advance(0.5)
        c[1].write(*numbers(5), seconds=0.5)
        c[1].snapshot()
        c.advance(0.5)
        self.assertEqual("snapshot", c[1].core.progress()[3].state)
        fill_disks(c, 1, 2)
        c.advance(0.5)
        propose_freeing(c.leader(), b"delete")
        c.advance(0.5)
        self.assertEqual(b"delete", c[3].commands[-1])

    def test_one_full_member_of_four_does_not_block_writes(self) -> None:
        c = written(4)
        fill_disks(c, 4)
        c.advance(0.5)
        c[1].write(b"x", seconds=0.5)
        self.assertEqual((c[1].core.last.index, ()), (c[1].core.commit_index, c[1].core.full_members))

    def test_full_followers_can_elect_a_leader(self) -> None:
        c = written()
        fill_disks(c, 2, 3)
        c[1].crash()
        c.advance(10)
        self.assertIn(Role.LEADER, (c[2].role, c[3].role))


class LeaderTests(TestCase):
    """The disk of the leader is full, or the disks of a majority are (S-10)."""

    def test_full_leader_transfers_leadership_to_a_voter_with_space(self) -> None:
        c = with_full_disks(2)
        fill_disks(c, 1)
        c.advance(0.5)
        self.assertEqual((3, Role.FOLLOWER), (c.leader().id, c[1].role))

    def test_full_leader_refuses_new_proposals_until_it_is_replaced(self) -> None:
        c = written()
        c.hold_transfers = True
        c[2].hold_disk = c[3].hold_disk = True
        c[1].propose(b"in flight")
        fill_disks(c, 1)
        self.assertIsNone(c[1].propose(b"x"))
        c[2].hold_disk = c[3].hold_disk = False
        c.advance(0.5)
        self.assertNotEqual(1, c.leader().id)
        self.assertEqual(b"in flight", c.leader().commands[-1])

    def test_leader_stays_and_refuses_proposals_when_all_disks_are_full(self) -> None:
        c = with_full_disks(2, 3, 1)
        c.advance(5.0)
        self.assertEqual((1, (1, 2, 3)), (c.leader().id, c[1].core.full_members))
        self.assertIsNone(c[1].propose(b"x"))
        error = c[1].refused["propose"]
        assert isinstance(error, OutOfSpace)
        self.assertEqual((1, 2, 3), error.nodes)

    def test_leadership_does_not_rotate_among_full_members(self) -> None:
        """This holds even if all disks fill at the same moment, before any node knows about the others."""
        c = written()
        fill_disks(c, 1, 2, 3)
        c.advance(1.0)
        term = c.leader().core.term
        c.advance(30.0)
        self.assertEqual(term, c.leader().core.term)

    def test_leader_refuses_proposals_when_a_majority_of_followers_is_full(self) -> None:
        c = with_full_disks(2, 3)
        self.assertEqual((1, (2, 3)), (c.leader().id, c[1].core.full_members))
        self.assertIsNone(c[1].propose(b"x"))

    def test_reads_succeed_when_all_disks_are_full(self) -> None:
        c = with_full_disks(2, 3, 1)
        c[1].input("read", "here")
        c[2].input("read", "there")
        c.advance(0.5)
        self.assertIn("here", c[1].reads)
        self.assertIn("there", c[2].reads)

    def test_command_that_frees_space_is_committed_when_all_disks_are_full(self) -> None:
        c = with_full_disks(2, 3, 1)
        propose_freeing(c[1], b"delete")
        c.advance(0.5)
        self.assertEqual([b"delete"] * 3, [c[i].commands[-1] for i in (1, 2, 3)])

    def test_earlier_proposals_are_committed_with_a_command_that_frees_space(self) -> None:
        """Otherwise they would block that command forever."""
        c = written()
        fill_disks(c, 2, 3)
        c[1].propose(*numbers(5))
        propose_freeing(c[1], b"delete")
        c.advance(1.0)
        self.assertEqual([[*numbers(6), *numbers(5), b"delete"]] * 3, [c[i].commands for i in (1, 2, 3)])

    def test_batch_with_an_ordinary_command_is_refused_whole_when_disks_are_full(self) -> None:
        c = with_full_disks(2, 3, 1)
        effects = c[1].input("propose", [NewEntry(b"delete", propose_freeing=True), NewEntry(b"put")], 0)
        self.assertIsNone(effects.proposed)

    def test_new_leader_is_elected_and_serves_reads_when_all_disks_are_full(self) -> None:
        """Its no-op entry is written to the reserved space."""
        c = with_full_disks(2, 3, 1)
        c[1].crash()
        c.advance(10)
        leader = c.leader()
        self.assertTrue(leader.core.leads)
        leader.input("read", "r")
        c.advance(0.5)
        self.assertIn("r", leader.reads)

    def test_writes_resume_when_a_majority_has_space(self) -> None:
        c = with_full_disks(2, 3, 1)
        c[2].input("space", False)
        c.advance(0.5)
        c[3].input("space", False)
        c.advance(6.5)
        leader = c.leader()
        self.assertIn(leader.id, (2, 3), "node 1 is still full, so it transferred leadership")
        leader.write(b"x", seconds=0.5)
        self.assertEqual(b"x", leader.commands[-1])
        self.assertEqual(leader.core.last.index, leader.core.commit_index)

    def test_full_sole_voter_stays_leader_and_can_free_space(self) -> None:
        c = written(1)
        fill_disks(c, 1)
        c.advance(1.0)
        self.assertEqual((1, (1,)), (c.leader().id, c[1].core.full_members))
        propose_freeing(c[1], b"delete")
        c.advance(0.5)
        self.assertEqual(b"delete", c[1].commands[-1])
        c[1].input("space", False)
        c[1].write(b"x", seconds=0.5)
        self.assertEqual(b"x", c[1].commands[-1])
