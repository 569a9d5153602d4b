"""Messages of nodes that are in no configuration: what they may do, and what changes nothing (A-21, H-05, H-15)."""

from __future__ import annotations

from itertools import product
from unittest import TestCase

from tests.kits.core_cluster import CoreCluster, Node, member
from zlayer_consensus.errors import InvalidMessage, InvariantBroken
from zlayer_consensus.raft import (
    MAX_TERM,
    AddLearner,
    AppendRequest,
    Entry,
    EntryKind,
    HeartbeatReply,
    HeartbeatRequest,
    LogId,
    ReadIndexRequest,
    Role,
    TimeoutNowRequest,
    VoteReply,
    VoteRequest,
)

CONFIG = LogId(0, 1)
"""Where the bootstrapped log ends."""
FAR = 1 << 32
STRANGER = 9


def state(node: Node) -> object:
    core = node.core
    return (
        core.term,
        core.voted_for,
        core.leader_id,
        core.role,
        core.last,
        core.commit_index,
        node.disk.written.hard_state,
    )


class TermTests(TestCase):
    def refused(self, c: CoreCluster, target: int, message: object) -> None:
        before = state(c[target])
        with self.assertRaises(InvalidMessage):
            c[target].core.request("token", STRANGER, message, c.now)  # type: ignore[arg-type]
        self.assertEqual(before, state(c[target]))

    def test_a_stranger_cannot_use_up_the_terms(self) -> None:
        """One message with the greatest term would end elections for ever, also after a restart."""
        c = CoreCluster(3)
        leader = c.elect(1)
        last = leader.core.last
        for term in (leader.core.term + FAR + 1, MAX_TERM):
            for target in c.nodes:
                for message in (
                    VoteRequest(term, LogId(term, 99), 1),
                    VoteRequest(term, LogId(term, 99), 1, transfer=True),
                    VoteRequest(term, LogId(term, 99), 1, pre_vote=True),
                    HeartbeatRequest(term, 0, 1),
                    AppendRequest(term, 0, 0, last, (), 0),
                    TimeoutNowRequest(term),
                    ReadIndexRequest(term, 1),
                ):
                    self.refused(c, target, message)
                with self.assertRaises(InvalidMessage):
                    c[target].core.snapshot_offered(STRANGER, term, LogId(term, 99), c.now)
        c.advance(5)
        self.assertEqual((leader.role, leader.core.term), (Role.LEADER, 1))
        leader.propose(b"x")
        c.advance(1)
        self.assertEqual([node.commands for node in c.nodes.values()], [[b"x"]] * 3)

    def test_a_stranger_within_reach_gets_votes_and_leads(self) -> None:
        """A voter that lags behind may not know its new leader yet."""
        c = CoreCluster(3)
        self.assertTrue(c.ask(1, STRANGER, VoteRequest(FAR, CONFIG, 1)).granted)
        self.assertEqual(c.ask(1, STRANGER, HeartbeatRequest(FAR, 0, 1)).term, FAR)
        entry = Entry.make(2, FAR, EntryKind.COMMAND, b"x")
        self.assertTrue(c.ask(1, STRANGER, AppendRequest(FAR, 1, 0, CONFIG, (entry,), 2)).success)
        self.assertEqual((c[1].core.leader_id, c[1].commands), (STRANGER, [b"x"]))

    def test_members_are_followed_at_any_term(self) -> None:
        c = CoreCluster(3)
        self.assertTrue(c.ask(1, 2, VoteRequest(MAX_TERM - 1, CONFIG, 1)).granted)
        self.assertEqual(c.ask(1, 3, HeartbeatRequest(MAX_TERM, 0, 1)).term, MAX_TERM)
        c = CoreCluster(3)
        c.elect(2).input("heartbeat")
        request = c.sent(HeartbeatRequest, target=1)[0].message
        c[2].input("response", 1, request, HeartbeatReply(MAX_TERM, request.round, 0, 0))
        self.assertEqual((c[2].role, c[2].core.term), (Role.FOLLOWER, MAX_TERM))

    def test_a_node_that_was_just_added_follows_its_leader_at_any_term(self) -> None:
        """It has no configuration yet, so everybody is a stranger to it. But it votes for none that is far ahead."""
        c = CoreCluster(3, terms={1: MAX_TERM - 9, 2: MAX_TERM - 9, 3: MAX_TERM - 9}, logs={})
        leader = c.elect(1)
        c.settle()
        c.add_blank(4)
        self.refused(c, 4, VoteRequest(MAX_TERM - 8, LogId(1, 9), 1))
        leader.change("add", AddLearner(member(4)))
        c.advance(1)
        self.assertEqual(c[4].core.term, leader.core.term)
        self.assertEqual(c[4].core.last, leader.core.last)

    def test_a_learner_that_believed_a_stranger_does_not_depose_the_leader(self) -> None:
        """Whoever reaches a blank node before its leader could otherwise end the cluster through it."""
        c = CoreCluster(3)
        leader = c.elect(1)
        c.add_blank(4)
        c.ask(4, STRANGER, HeartbeatRequest(MAX_TERM, 0, 1))
        self.assertEqual(c[4].core.term, MAX_TERM)
        leader.change("add", AddLearner(member(4)))
        c.advance(5)
        self.assertEqual({node.core.term for node in c.nodes.values() if node.id < 4}, {1})
        self.assertEqual((leader.role, leader.done["add"]), (Role.LEADER, LogId(1, 3)))


class TransferTests(TestCase):
    def test_only_members_can_say_that_the_leader_wants_an_election(self) -> None:
        """H-09: who hears from a leader votes for nobody, unless the leader itself asked for the election."""
        c = CoreCluster(3)
        leader = c.elect(1)
        c.settle()
        request = VoteRequest(2, LogId(5, 99), 1, transfer=True)
        for target in (1, 2):
            before = state(c[target])
            reply = c.ask(target, STRANGER, request)
            self.assertEqual(reply, VoteReply(1, 1, False, False))
            self.assertEqual(before, state(c[target]))
        self.assertTrue(c.ask(2, 3, request).granted)
        self.assertEqual(leader.role, Role.LEADER)


class ClaimTests(TestCase):
    """A member that contradicts an invariant stops this one; a stranger is not believed (H-05, J-28, H-25)."""

    def setUp(self) -> None:
        self.c = CoreCluster(3)
        self.leader = self.c.elect(1)
        self.leader.propose(b"x")
        self.c.advance(1)

    def test_a_second_leader_in_a_term(self) -> None:
        c, last = self.c, self.leader.core.last
        for target in (1, 2):
            before = state(c[target])
            for message in (HeartbeatRequest(1, 0, 1), AppendRequest(1, 1, 0, last, (), 0)):
                with self.assertRaises(InvalidMessage):
                    c[target].core.request("token", STRANGER, message, c.now)
            with self.assertRaises(InvalidMessage):
                c[target].core.snapshot_offered(STRANGER, 1, LogId(1, 99), c.now)
            self.assertEqual(before, state(c[target]))
        with self.assertRaises(InvariantBroken):
            c.ask(2, 3, HeartbeatRequest(1, 0, 1))

    def test_a_contradiction_to_a_committed_entry(self) -> None:
        c, last = self.c, self.leader.core.last
        forged = Entry.make(last.index, 2, EntryKind.COMMAND, b"forged")
        for target in (1, 2):
            before = state(c[target])
            for message in (
                AppendRequest(2, 1, 0, LogId(2, last.index), (), 0),
                AppendRequest(2, 1, 0, LogId(1, last.index - 1), (forged,), 0),
            ):
                with self.assertRaises(InvalidMessage):
                    c[target].core.request("token", STRANGER, message, c.now)
            with self.assertRaises(InvalidMessage):
                c[target].core.snapshot_offered(STRANGER, 2, LogId(2, last.index), c.now)
            self.assertEqual(before, state(c[target]))

    def test_the_true_leader_of_a_term_that_a_stranger_has_claimed(self) -> None:
        """Members follow the member, and drop what the stranger has sent them: it has the same positions."""
        c, last = self.c, self.leader.core.last
        forged = Entry.make(last.index + 1, 2, EntryKind.COMMAND, b"forged")
        self.assertTrue(c.ask(3, STRANGER, AppendRequest(2, 1, 0, last, (forged,), 0)).success)
        self.assertEqual((c[3].core.leader_id, c[3].core.last), (STRANGER, LogId(2, last.index + 1)))
        self.leader.crash()
        self.leader.start()
        c.elect(2)
        self.assertEqual((c[3].core.leader_id, c[3].core.term), (2, 2))
        c[2].propose(b"y")
        c.advance(1)
        self.assertEqual([node.commands for node in c.nodes.values()], [[b"x", b"y"]] * 3)

    def test_a_stranger_does_not_cost_a_member_what_the_true_leader_has_sent(self) -> None:
        """After a restart, a member does not know who leads its term, and perhaps not what is committed."""
        for knows_commit, forges in product((False, True), repeat=2):
            with self.subTest(knows_commit=knows_commit, forges=forges):
                c = CoreCluster(3)
                leader = c.elect(1, settle=knows_commit)
                leader.write(*[b"x"] * knows_commit)
                c[3].restart()
                last = c[3].core.last
                self.assertEqual((leader.core.commit_index, c[3].core.commit_index > 1), (last.index, knows_commit))
                forged = (Entry.make(last.index + 1, 1, EntryKind.COMMAND, b"forged"),) if forges else ()
                self.assertTrue(c.ask(3, STRANGER, AppendRequest(1, 1, 0, last, forged, 0)).success)
                c.ask(3, 1, HeartbeatRequest(1, 0, 9))
                self.assertEqual((c[3].core.leader_id, c[3].core.last), (1, last))

    def test_the_entries_of_a_stranger_go_even_if_it_has_fallen_silent(self) -> None:
        c, last = self.c, self.leader.core.last
        forged = Entry.make(last.index + 1, 2, EntryKind.COMMAND, b"forged")
        c.isolate(3)
        for _ in range(2):
            c.ask(3, STRANGER, AppendRequest(2, 1, 0, last, (forged,), 0))
            c.advance(c.config.election_timeout_max)
        self.assertIsNone(c[3].core.leader_id)
        c.ask(3, 2, HeartbeatRequest(2, 0, 1))
        self.assertEqual(c[3].core.last, last)

    def test_the_time_of_a_stranger(self) -> None:
        """Its entries are truncated when a member leads the term, and their cluster time goes with them."""
        c = self.c
        last, before = c[3].core.last, c[3].core.elapsed_ms
        forged = Entry.make(last.index + 1, 2, EntryKind.COMMAND, elapsed_ms=1 << 50)
        c.ask(3, STRANGER, AppendRequest(2, 1, 0, last, (forged,), 0))
        c.ask(3, 2, HeartbeatRequest(2, 0, 1))
        self.assertEqual((c[3].core.last, c[3].core.elapsed_ms), (last, before))
