"""Full disks (S-10): who gets entries, what is taken, and who leads."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.core_cluster import CoreCluster, Node
from tests.kits.core_scripts import numbers, written
from zlayer_consensus.errors import OutOfSpace
from zlayer_consensus.raft import AppendReply, AppendRequest, NewEntry, Role


def fill(c: CoreCluster, *node_ids: int) -> None:
    """Let disks be full."""
    for node_id in node_ids:
        c[node_id].input("space", True)


def full(*node_ids: int) -> CoreCluster:
    """Return a cluster with some commands, and full disks, of which everybody knows."""
    c = written()
    for node_id in node_ids:
        fill(c, node_id)
        c.advance(0.5)
    return c


def frees(node: Node, payload: bytes) -> None:
    """Propose what frees space."""
    node.input("propose", [NewEntry(payload, frees=True)], 0)


class FollowerTests(TestCase):
    """S-10: a full disk at a follower."""

    def test_a_full_follower_gets_nothing_while_others_suffice(self) -> None:
        c = full(3)
        before = c[3].core.last
        c[1].propose(*numbers(5))
        c.advance(2.0)
        self.assertEqual((c[1].core.last.index, before), (c[1].core.commit_index, c[3].core.last))
        self.assertTrue(c[1].core.progress()[3].full)
        self.assertEqual(((), 1), (c[1].core.full_members, c.leader().id))

    def test_one_that_the_leader_does_not_know_of_refuses(self) -> None:
        c = written()
        before = c[3].core.last
        fill(c, 3)
        c[1].write(b"x")
        self.assertEqual((before, True), (c[3].core.last, c[1].core.progress()[3].full))
        self.assertEqual(c[1].core.last.index, c[1].core.commit_index)

    def test_it_is_not_asked_all_the_time(self) -> None:
        c = full(3)
        asked = c.delivered[AppendReply]
        c[1].propose(b"x")
        c.advance(2.0)
        self.assertLess(c.delivered[AppendReply] - asked, 8)

    def test_it_takes_what_it_has_already(self) -> None:
        c = written()
        (again,) = (c[1].core.entries(2, 2, 1 << 20) or [])[:1]
        fill(c, 3)
        prev = c[1].disk.written.entries[0].id
        request = AppendRequest(c[1].core.term, 99, 0, prev, (again,), 0)
        reply = c.ask(3, 1, request)
        self.assertEqual((True, False, 2), (reply.success, reply.full, reply.match))

    def test_it_catches_up_when_there_is_space(self) -> None:
        c = full(3)
        c[1].propose(*numbers(5))
        c.advance(1.0)
        c[3].input("space", False)
        c.advance(1.0)
        self.assertEqual((c[1].core.last, False), (c[3].core.last, c[1].core.progress()[3].full))

    def test_it_gets_a_snapshot(self) -> None:
        """What frees space may be among the entries that it does not get; it knows whether it has room."""
        c = full(3)
        c[1].write(*numbers(5), seconds=0.5)
        c[1].snapshot()
        c.advance(0.5)
        self.assertEqual((c[1].core.commit_index, True), (c[3].core.commit_index, c[1].core.progress()[3].full))
        behind = c[3].core.last
        c[1].write(b"x", seconds=0.5)
        self.assertEqual(behind, c[3].core.last)

    def test_it_gets_entries_after_all_when_others_are_full_too(self) -> None:
        """It may have no room for the snapshot that is under way, and nobody has room without it."""
        c = written()
        c.hold_transfers = True
        fill(c, 3)
        c.advance(0.5)
        c[1].write(*numbers(5), seconds=0.5)
        c[1].snapshot()
        c.advance(0.5)
        self.assertEqual("snapshot", c[1].core.progress()[3].state)
        fill(c, 1, 2)
        c.advance(0.5)
        frees(c.leader(), b"delete")
        c.advance(0.5)
        self.assertEqual(b"delete", c[3].commands[-1])

    def test_a_full_learner_is_in_nobodys_way(self) -> None:
        c = written(4)
        fill(c, 4)
        c.advance(0.5)
        c[1].write(b"x", seconds=0.5)
        self.assertEqual((c[1].core.last.index, ()), (c[1].core.commit_index, c[1].core.full_members))

    def test_it_votes(self) -> None:
        c = written()
        fill(c, 2, 3)
        c[1].crash()
        c.advance(10)
        self.assertIn(Role.LEADER, (c[2].role, c[3].role))


class LeaderTests(TestCase):
    """S-10: a full disk at the leader, and at a majority."""

    def test_a_full_leader_lets_one_with_room_lead(self) -> None:
        c = full(2)
        fill(c, 1)
        c.advance(0.5)
        self.assertEqual((3, Role.FOLLOWER), (c.leader().id, c[1].role))

    def test_it_takes_nothing_ordinary_until_then(self) -> None:
        c = written()
        c.hold_transfers = True
        c[2].hold_disk = c[3].hold_disk = True
        c[1].propose(b"under way")
        fill(c, 1)
        self.assertIsNone(c[1].propose(b"x"))
        c[2].hold_disk = c[3].hold_disk = False
        c.advance(0.5)
        self.assertNotEqual(1, c.leader().id)
        self.assertEqual(b"under way", c.leader().commands[-1])

    def test_where_nobody_has_room_it_stays(self) -> None:
        c = full(2, 3, 1)
        c.advance(5.0)
        self.assertEqual((1, (1, 2, 3)), (c.leader().id, c[1].core.full_members))
        self.assertIsNone(c[1].propose(b"x"))
        error = c[1].refused["propose"]
        assert isinstance(error, OutOfSpace)
        self.assertEqual((1, 2, 3), error.nodes)

    def test_leadership_does_not_go_round_among_full_members(self) -> None:
        """Not even when they become full at the same moment, so that nobody knows of the others."""
        c = written()
        fill(c, 1, 2, 3)
        c.advance(1.0)
        term = c.leader().core.term
        c.advance(30.0)
        self.assertEqual(term, c.leader().core.term)

    def test_a_full_majority_of_others_closes_it_too(self) -> None:
        c = full(2, 3)
        self.assertEqual((1, (2, 3)), (c.leader().id, c[1].core.full_members))
        self.assertIsNone(c[1].propose(b"x"))

    def test_it_reads(self) -> None:
        c = full(2, 3, 1)
        c[1].input("read", "here")
        c[2].input("read", "there")
        c.advance(0.5)
        self.assertIn("here", c[1].reads)
        self.assertIn("there", c[2].reads)

    def test_what_frees_space_goes_to_the_reserves(self) -> None:
        c = full(2, 3, 1)
        frees(c[1], b"delete")
        c.advance(0.5)
        self.assertEqual([b"delete"] * 3, [c[i].commands[-1] for i in (1, 2, 3)])

    def test_what_was_taken_before_goes_there_too(self) -> None:
        """Else it would stand in the way of what frees space for ever."""
        c = written()
        fill(c, 2, 3)
        c[1].propose(*numbers(5))
        frees(c[1], b"delete")
        c.advance(1.0)
        self.assertEqual([[*numbers(6), *numbers(5), b"delete"]] * 3, [c[i].commands for i in (1, 2, 3)])

    def test_a_batch_with_anything_else_is_refused_as_a_whole(self) -> None:
        c = full(2, 3, 1)
        effects = c[1].input("propose", [NewEntry(b"delete", frees=True), NewEntry(b"put")], 0)
        self.assertIsNone(effects.proposed)

    def test_a_leader_can_be_elected_and_reads_serve(self) -> None:
        """Its no-op goes to the reserves."""
        c = full(2, 3, 1)
        c[1].crash()
        c.advance(10)
        leader = c.leader()
        self.assertTrue(leader.core.leads)
        leader.input("read", "r")
        c.advance(0.5)
        self.assertIn("r", leader.reads)

    def test_all_goes_on_when_a_majority_has_room(self) -> None:
        c = full(2, 3, 1)
        c[2].input("space", False)
        c.advance(0.5)
        c[3].input("space", False)
        c.advance(6.5)
        leader = c.leader()
        self.assertIn(leader.id, (2, 3), "node 1 has no room yet, and let another one lead")
        leader.write(b"x", seconds=0.5)
        self.assertEqual(b"x", leader.commands[-1])
        self.assertEqual(leader.core.last.index, leader.core.commit_index)

    def test_a_sole_voter_stays(self) -> None:
        c = written(1)
        fill(c, 1)
        c.advance(1.0)
        self.assertEqual((1, (1,)), (c.leader().id, c[1].core.full_members))
        frees(c[1], b"delete")
        c.advance(0.5)
        self.assertEqual(b"delete", c[1].commands[-1])
        c[1].input("space", False)
        c[1].write(b"x", seconds=0.5)
        self.assertEqual(b"x", c[1].commands[-1])
