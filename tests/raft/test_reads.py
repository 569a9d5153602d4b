"""Linearizable reads (§8, dissertation §6.4): H-70 to H-76, J-50 to J-54."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.core_cluster import CoreCluster
from tests.kits.core_scripts import led, voters
from zlayer_consensus.errors import NodeStopped, NotLeader
from zlayer_consensus.raft import (
    HeartbeatReply,
    HeartbeatRequest,
    ReadIndexReply,
    ReadIndexRequest,
    Role,
)


class LeaderReadTests(TestCase):
    def test_h70_a_fresh_leader_holds_reads_back(self) -> None:
        """H-70, J-50, J-52: until an entry of its own term is committed it does not know what is committed."""
        c = CoreCluster(3)
        c.elect(1).write(b"a")
        c.elect(2, settle=False)
        self.assertLess(c[2].core.commit_index, c[1].core.commit_index)
        c[2].input("read", "r")
        for _ in range(3):
            c[2].input("heartbeat")
            for envelope in [e for e in c.wire if isinstance(e.message, HeartbeatRequest | HeartbeatReply)]:
                c.deliver(envelope)
            c.sync()
        self.assertFalse(c[2].core.leads)
        self.assertEqual(c[2].reads, {})
        c.settle()
        self.assertEqual(c[2].reads, {"r": c[2].core.commit_index})
        self.assertGreater(c[2].core.commit_index, c[1].core.term_at(1) or 0)
        self.assertIn(b"a", c[2].commands)

    def test_h71_a_deposed_leader_never_answers(self) -> None:
        """H-71: cut off, with a newer leader writing elsewhere, its reads fail when it steps down."""
        c, leader = led(3)
        c.isolate(1)
        c.elect(2)
        c[2].write(b"new")
        self.assertEqual((leader.role, c[2].commands), (Role.LEADER, [b"new"]))
        for token in range(5):
            leader.input("read", token)
            c.advance(0.3)
        self.assertEqual(leader.reads, {})
        c.advance(5.0)
        self.assertEqual(leader.reads, {})
        self.assertTrue(all(isinstance(leader.refused[token], NotLeader) for token in range(5)))

    def test_h71_a_deposed_leader_that_comes_back_does_not_answer_either(self) -> None:
        """H-71: the replies of those who follow another leader now depose it, they do not confirm it."""
        c, leader = led(3)
        c.isolate(1)
        leader.input("read", "r")
        c.elect(2)
        c.heal()
        c.advance(6.0)
        self.assertEqual(leader.reads, {})
        self.assertIn("r", leader.refused)

    def test_h72_only_heartbeats_sent_after_the_read_count(self) -> None:
        """H-72, J-51: a reply to a heartbeat from before the read releases nothing, however late it comes."""
        c, leader = led(3)
        leader.input("heartbeat")
        old = c.sent(HeartbeatRequest)
        c.deliver(*old)
        early = c.sent(HeartbeatReply)
        leader.input("read", "r")
        for reply in early:
            c.deliver(reply)
        self.assertEqual(leader.reads, {})
        c.settle()
        self.assertIn("r", leader.reads)

    def test_h72_a_paused_leader_confirms_its_quorum_anew(self) -> None:
        """H-72, H-14, J-51: replies that waited while the process was stopped do not release a read made since."""
        c, leader = led(3)
        leader.input("heartbeat")
        c.deliver(*c.sent(HeartbeatRequest))
        waiting = c.sent(HeartbeatReply, target=1)
        for reply in waiting:
            c.wire.remove(reply)
        c.cut({2, 3}, {1})
        c.sleep(2.5)
        c[2].input("campaign")
        c.settle()
        c[2].write(b"new")
        c.cut_links = {(1, 2), (1, 3)}
        leader.input("read", "r")
        for reply in waiting:
            c.wire.insert(0, reply)
        c.settle()
        self.assertEqual(leader.reads, {})
        c.advance(5.0)
        self.assertIn("r", leader.refused)

    def test_h72_each_read_depends_on_a_round_of_its_own_time(self) -> None:
        """H-72: the confirmation of an older read does not release a younger one whose round is still out."""
        c, leader = led(3)
        leader.input("read", "first")
        first = c.sent(HeartbeatRequest, target=2)
        leader.input("read", "second")
        c.deliver(*first)
        c.deliver(*c.sent(HeartbeatReply))
        self.assertEqual(list(leader.reads), ["first"])
        c.settle()
        self.assertEqual(list(leader.reads), ["first", "second"])

    def test_reads_are_batched(self) -> None:
        """design, "The core": a thousand concurrent reads take a few heartbeats, not a thousand."""
        c, leader = led(3)
        before = c.delivered[HeartbeatRequest]
        for token in range(1000):
            leader.input("read", token)
        c.settle()
        self.assertEqual(len(leader.reads), 1000)
        self.assertLess(c.delivered[HeartbeatRequest] - before, 10)

    def test_a_read_does_not_wait_for_the_slowest(self) -> None:
        """One of three that hangs, with both its heartbeat slots taken, holds no read up."""
        c, leader = led(3)
        for token in range(5):
            leader.input("read", token)
            c.deliver(*c.sent(HeartbeatRequest, target=2))
            c.deliver(*c.sent(HeartbeatReply))
        self.assertEqual(len(leader.reads), 5)
        self.assertLessEqual(len(c.sent(HeartbeatRequest, target=3)), 2)

    def test_h73_the_read_index_may_be_ahead_of_what_is_applied(self) -> None:
        """H-73: the read index is the commit index, whatever the state machine has got to."""
        c, leader = led(3)
        leader.hold_apply = True
        leader.write(b"a")
        leader.input("read", "r")
        c.settle()
        self.assertGreater(leader.reads["r"], len(leader.machine))

    def test_h76_a_single_node_reads_after_its_no_op(self) -> None:
        """H-76: at once when it is ready, not before."""
        c = CoreCluster(1)
        c[1].hold_disk = True
        c[1].input("tick")
        c[1].sync()
        c[1].input("read", "early")
        self.assertEqual(c[1].reads, {})
        c[1].sync()
        self.assertEqual(c[1].reads, {"early": 2})
        c[1].input("read", "late")
        self.assertEqual(c[1].reads["late"], 2)

    def test_j53_reads_fail_when_leadership_is_handed_over(self) -> None:
        """J-53, J-54: a read that is not confirmed by then is refused; none is answered from the old office."""
        c, leader = led(3)
        c.cut_link(1, 3)
        leader.input("read", "before")
        for beat in c.sent(HeartbeatRequest):
            c.drop(beat)
        leader.input("transfer", "t", 2)
        leader.input("read", "during")
        for beat in c.sent(HeartbeatRequest):
            c.drop(beat)
        c.settle()
        self.assertEqual(c[2].role, Role.LEADER)
        self.assertEqual(leader.reads, {})
        self.assertEqual(set(leader.refused), {"before", "during"})

    def test_j54_a_read_during_a_transfer_is_confirmed_by_a_quorum(self) -> None:
        """J-54: there is no lease that could outlive the transfer; the read index is as good as ever."""
        c, leader = led(3)
        c.cut_link(1, 3)
        leader.write(b"a")
        leader.input("transfer", "t", 3)
        leader.input("read", "r")
        c.settle()
        self.assertEqual(leader.reads, {"r": leader.core.commit_index})

    def test_reads_end_when_the_node_stops(self) -> None:
        """Every operation ends: reads, changes and transfers of a node that stops."""
        c, leader = led(3)
        leader.input("read", "r")
        c[2].input("read", "there")
        leader.input("transfer", "t", 2)
        leader.input("stop")
        c[2].input("stop")
        self.assertIn("r", leader.refused)
        self.assertIn("there", c[2].refused)
        self.assertIsInstance(leader.refused["t"], NodeStopped)
        self.assertIsNone(leader.core.next_wake)


class FollowerReadTests(TestCase):
    """H-75: the same guarantees at a follower, which asks its leader."""

    def test_h75_a_follower_reads_what_is_committed(self) -> None:
        c, leader = led(3)
        c.cut_link(1, 2)
        leader.write(b"a")
        c.heal()
        c[2].input("read", "r")
        c.settle()
        self.assertEqual(c[2].reads, {"r": leader.core.commit_index})

    def test_h75_among_three_the_request_is_enough(self) -> None:
        """It shows that the follower had voted for no later leader when the read began."""
        c, leader = led(3)
        c.cut_link(1, 3)
        leader.write(b"a")
        before = c.delivered[HeartbeatRequest]
        for lazy in (False, True):
            c[2].input("read", lazy, lazy=lazy)
            c.deliver(*c.sent(ReadIndexRequest))
            c.deliver(*c.sent(ReadIndexReply))
        self.assertEqual(c[2].reads, dict.fromkeys((False, True), leader.core.commit_index))
        self.assertEqual((c.delivered[HeartbeatRequest], c.sent(HeartbeatRequest, target=2)), (before, []))

    def test_h72_a_request_that_is_no_acknowledgement_needs_heartbeats(self) -> None:
        """The sender has no vote, or may have forgotten one, or is not a majority with the leader."""
        for what, nodes, missing, sender in (
            ("five voters", 5, 0, 2),
            ("a log that lacks what was acknowledged", 3, 1, 2),
            ("a stranger", 3, 0, 77),
        ):
            with self.subTest(what):
                c, leader = led(nodes)
                term, last = leader.core.term, leader.core.last.index
                request = ReadIndexRequest(term, 77, last - missing)
                self.assertIsNone(c.ask(1, sender, request))
                self.assertEqual(len(c.sent(HeartbeatRequest)), nodes - 1)

    def test_h72_half_of_a_joint_configuration_is_not_enough(self) -> None:
        """Leader and follower are a majority of the voters before or after the change, but not of both."""
        c, leader = led(3, 4, 5)
        for learner in (4, 5):
            c.cut_link(1, learner)
        leader.change("swap", voters(1, 4, 5))
        c.settle()
        self.assertEqual(leader.core.membership.outgoing, {1, 2, 3})
        c.isolate(1)
        for reader in (2, 4):
            request = ReadIndexRequest(leader.core.term, 77, leader.core.last.index)
            self.assertIsNone(c.ask(1, reader, request), reader)

    def test_h70_a_fresh_leader_holds_a_followers_read_back(self) -> None:
        """The request acknowledges the leader, which does not know yet what is committed."""
        c = CoreCluster(3)
        c.elect(1).write(b"a")
        leader = c.elect(2, settle=False)
        self.assertFalse(leader.core.leads)
        last = leader.core.last.index
        self.assertIsNone(c.ask(2, 3, ReadIndexRequest(leader.core.term, 77, last)))
        c.settle()
        self.assertEqual(c.ask(2, 3, ReadIndexRequest(leader.core.term, 78, last)).index, last)

    def test_h75_a_request_may_arrive_late_and_twice(self) -> None:
        """In a later term of the same leader, too: the sender has lost its reads, and ignores the answer."""
        c, leader = led(3)
        c[2].input("read", "r")
        [late] = c.sent(ReadIndexRequest)
        c.wire.remove(late)
        c.elect(3)
        c[3].write(b"new")
        c.elect(1)
        c.wire.append(late)
        c.duplicate(late)
        c.settle()
        self.assertEqual((c[2].reads, set(c[2].refused)), ({}, {"r"}))
        c[2].input("read", "next")
        c.settle()
        self.assertEqual(c[2].reads, {"next": leader.core.commit_index})

    def test_h75_the_index_moves_the_followers_commit_index(self) -> None:
        """A follower that has the entry applies it at once, without waiting for the next notice."""
        c, leader = led(3)
        leader.write(b"a")
        self.assertEqual(c[2].commands, [])
        c[2].input("read", "r")
        c.settle()
        self.assertEqual(c[2].commands, [b"a"])

    def test_h75_many_reads_are_one_request_at_a_time(self) -> None:
        c, _ = led(3)
        for token in range(100):
            c[2].input("read", token)
        self.assertEqual(len(c.sent(ReadIndexRequest)), 1)
        c.settle()
        self.assertEqual(len(c[2].reads), 100)
        self.assertEqual(c.delivered[ReadIndexRequest], 2)

    def test_h75_without_a_leader_it_is_refused_at_once(self) -> None:
        c = CoreCluster(3)
        c[2].input("read", "r")
        self.assertIsInstance(c[2].refused["r"], NotLeader)

    def test_h75_a_lost_request_refuses_its_reads_and_asks_for_the_others(self) -> None:
        c, _ = led(3)
        c[2].input("read", "lost")
        c[2].input("read", "next")
        c.drop(*c.sent(ReadIndexRequest))
        c.time_out(ReadIndexRequest, 2, 1)
        self.assertEqual(set(c[2].refused), {"lost"})
        c.settle()
        self.assertEqual(set(c[2].reads), {"next"})

    def test_h75_a_new_leader_refuses_what_was_asked_of_the_old_one(self) -> None:
        """H-75, J-53: an index from a leader that is none any more is not used."""
        c, leader = led(3)
        c[3].input("read", "r")
        request = c.sent(ReadIndexRequest)[0]
        c.wire.remove(request)
        c.cut_link(1, 2)
        c.cut_link(1, 3)
        c.elect(2)
        self.assertIn("r", c[3].refused)
        c[3].input("response", 1, request.message, ReadIndexReply(1, request.message.context, leader.core.commit_index))
        self.assertEqual(c[3].reads, {})

    def test_h75_a_node_that_does_not_lead_refuses(self) -> None:
        c, _ = led(3)
        self.assertEqual(c.ask(3, 2, ReadIndexRequest(1, 77)), ReadIndexReply(1, 77, 0))

    def test_h75_a_leader_that_steps_down_answers_with_a_refusal(self) -> None:
        """J-53: exactly one answer, whatever becomes of the leader."""
        c, leader = led(5)
        c[2].input("read", "r")
        c.deliver(*c.sent(ReadIndexRequest))
        c.wire.clear()
        c.ask(1, 3, HeartbeatRequest(9, 0, 1))
        reply = c.sent(ReadIndexReply)[0].message
        self.assertEqual((reply.index, leader.role), (0, Role.FOLLOWER))
        c.settle()
        self.assertIn("r", c[2].refused)

    def test_h75_contexts_are_never_used_again(self) -> None:
        """H-72, J-51: a reply to an earlier request does not answer a later one."""
        c, _ = led(3)
        c[2].input("read", "a")
        old = c.sent(ReadIndexRequest)[0]
        c.settle()
        c[2].input("read", "b")
        new = c.sent(ReadIndexRequest)[0]
        self.assertNotEqual(old.message.context, new.message.context)
        c[2].input("response", 1, old.message, ReadIndexReply(1, old.message.context, 1))
        c[2].input("response", 1, new.message, ReadIndexReply(1, old.message.context, 1))
        self.assertEqual(set(c[2].reads), {"a"})

    def test_h75_a_wiped_answer_of_another_term_is_refused(self) -> None:
        """H-75: the reply's term has to be the follower's."""
        c, _ = led(3)
        c[2].input("read", "a")
        request = c.sent(ReadIndexRequest)[0].message
        c[2].input("response", 1, request, ReadIndexReply(0, request.context, 1))
        self.assertEqual((set(c[2].refused), c[2].reads), ({"a"}, {}))


class PatientReadTests(TestCase):
    """A read that nobody waits for is as linearizable, and costs an idle cluster next to nothing."""

    def test_it_rides_on_the_regular_heartbeats(self) -> None:
        for reader in (1, 2):
            with self.subTest(reader=reader):
                c, leader = led(5)
                leader.write(b"a")
                before = c.delivered[HeartbeatRequest]
                c[reader].input("read", "r", lazy=True)
                c.settle()
                self.assertEqual((c[reader].reads, c.delivered[HeartbeatRequest]), ({}, before))
                leader.input("heartbeat")
                c.settle()
                self.assertEqual(c[reader].reads, {"r": leader.core.commit_index})
                self.assertEqual(c.delivered[HeartbeatRequest], before + 4)

    def test_it_holds_up_no_other(self) -> None:
        """A follower has one ordinary question under way at a time; a lazy one is none of them."""
        c, _ = led(3)
        c[2].input("read", "lazy", lazy=True)
        c[2].input("read", "urgent")
        self.assertEqual([each.message.lazy for each in c.sent(ReadIndexRequest)], [True, False])
        c.settle()
        self.assertIn("urgent", c[2].reads)

    def test_its_loss_refuses_it_alone(self) -> None:
        c, _ = led(3)
        c[2].input("read", "lazy", lazy=True)
        c.drop(*c.sent(ReadIndexRequest))
        c[2].input("read", "urgent")
        c.time_out(ReadIndexRequest, 2, 1)
        c.settle()
        self.assertEqual((set(c[2].refused), set(c[2].reads)), ({"lazy"}, {"urgent"}))

    def test_without_a_quorum_it_is_never_answered(self) -> None:
        c, leader = led(3)
        c.isolate(1)
        leader.input("read", "r", lazy=True)
        c.advance(4.0)
        self.assertEqual((leader.reads, set(leader.refused)), ({}, {"r"}))
