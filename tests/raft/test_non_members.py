"""Which messages from non-members are accepted, and which are refused without effect (A-21, H-05, H-15)."""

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
MAX_TERM_JUMP = 1 << 32
NON_MEMBER = 9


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
            c[target].core.request("token", NON_MEMBER, message, c.now)  # type: ignore[arg-type]
        self.assertEqual(before, state(c[target]))

    def test_non_member_cannot_exhaust_the_terms(self) -> None:
        """One message with the maximum term would prevent elections forever, even after a restart."""
        c = CoreCluster(3)
        leader = c.elect(1)
        last = leader.core.last
        for term in (leader.core.term + MAX_TERM_JUMP + 1, MAX_TERM):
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
                    c[target].core.snapshot_offered(NON_MEMBER, term, LogId(term, 99), c.now)
        c.advance(5)
        self.assertEqual((leader.role, leader.core.term), (Role.LEADER, 1))
        leader.propose(b"x")
        c.advance(1)
        self.assertEqual([node.commands for node in c.nodes.values()], [[b"x"]] * 3)

    def test_non_member_with_a_plausible_term_gets_votes_and_can_lead(self) -> None:
        """A voter that lags behind may not know its new leader yet."""
        c = CoreCluster(3)
        self.assertTrue(c.ask(1, NON_MEMBER, VoteRequest(MAX_TERM_JUMP, CONFIG, 1)).granted)
        self.assertEqual(c.ask(1, NON_MEMBER, HeartbeatRequest(MAX_TERM_JUMP, 0, 1)).term, MAX_TERM_JUMP)
        entry = Entry.make(2, MAX_TERM_JUMP, EntryKind.COMMAND, b"x")
        self.assertTrue(c.ask(1, NON_MEMBER, AppendRequest(MAX_TERM_JUMP, 1, 0, CONFIG, (entry,), 2)).success)
        self.assertEqual((c[1].core.leader_id, c[1].commands), (NON_MEMBER, [b"x"]))

    def test_any_term_is_accepted_from_a_member(self) -> None:
        c = CoreCluster(3)
        self.assertTrue(c.ask(1, 2, VoteRequest(MAX_TERM - 1, CONFIG, 1)).granted)
        self.assertEqual(c.ask(1, 3, HeartbeatRequest(MAX_TERM, 0, 1)).term, MAX_TERM)
        c = CoreCluster(3)
        c.elect(2).input("heartbeat")
        request = c.sent(HeartbeatRequest, target=1)[0].message
        c[2].input("response", 1, request, HeartbeatReply(MAX_TERM, request.round, 0, 0))
        self.assertEqual((c[2].role, c[2].core.term), (Role.FOLLOWER, MAX_TERM))

    def test_newly_added_node_follows_its_leader_at_any_term(self) -> None:
        """The node has no configuration yet, so it knows no members. It still refuses to vote in a far higher term."""
        c = CoreCluster(3, terms={1: MAX_TERM - 9, 2: MAX_TERM - 9, 3: MAX_TERM - 9}, logs={})
        leader = c.elect(1)
        c.settle()
        c.add_blank(4)
        self.refused(c, 4, VoteRequest(MAX_TERM - 8, LogId(1, 9), 1))
        leader.change("add", AddLearner(member(4)))
        c.advance(1)
        self.assertEqual(c[4].core.term, leader.core.term)
        self.assertEqual(c[4].core.last, leader.core.last)

    def test_learner_with_a_term_from_a_non_member_does_not_depose_the_leader(self) -> None:
        """Otherwise anyone who reaches a blank node before its leader does could use it to disable the cluster."""
        c = CoreCluster(3)
        leader = c.elect(1)
        c.add_blank(4)
        c.ask(4, NON_MEMBER, HeartbeatRequest(MAX_TERM, 0, 1))
        self.assertEqual(c[4].core.term, MAX_TERM)
        leader.change("add", AddLearner(member(4)))
        c.advance(5)
        self.assertEqual({node.core.term for node in c.nodes.values() if node.id < 4}, {1})
        self.assertEqual((leader.role, leader.done["add"]), (Role.LEADER, LogId(1, 3)))


class TransferTests(TestCase):
    def test_transfer_vote_from_a_non_member_is_refused(self) -> None:
        """A transfer vote bypasses leader stickiness, so only members may ask for one (H-09)."""
        c = CoreCluster(3)
        leader = c.elect(1)
        c.settle()
        request = VoteRequest(2, LogId(5, 99), 1, transfer=True)
        for target in (1, 2):
            before = state(c[target])
            reply = c.ask(target, NON_MEMBER, request)
            self.assertEqual(reply, VoteReply(1, 1, False, False))
            self.assertEqual(before, state(c[target]))
        self.assertTrue(c.ask(2, 3, request).granted)
        self.assertEqual(leader.role, Role.LEADER)


class ClaimTests(TestCase):
    """A message that violates an invariant stops the node if a member sent it, and is refused otherwise (H-05, J-28,
    H-25).
    """

    def setUp(self) -> None:
        self.c = CoreCluster(3)
        self.leader = self.c.elect(1)
        self.leader.propose(b"x")
        self.c.advance(1)

    def test_non_member_claiming_to_be_a_second_leader_is_refused(self) -> None:
        c, last = self.c, self.leader.core.last
        for target in (1, 2):
            before = state(c[target])
            for message in (HeartbeatRequest(1, 0, 1), AppendRequest(1, 1, 0, last, (), 0)):
                with self.assertRaises(InvalidMessage):
                    c[target].core.request("token", NON_MEMBER, message, c.now)
            with self.assertRaises(InvalidMessage):
                c[target].core.snapshot_offered(NON_MEMBER, 1, LogId(1, 99), c.now)
            self.assertEqual(before, state(c[target]))
        with self.assertRaises(InvariantBroken):
            c.ask(2, 3, HeartbeatRequest(1, 0, 1))

    def test_non_member_contradicting_a_committed_entry_is_refused(self) -> None:
        c, last = self.c, self.leader.core.last
        forged = Entry.make(last.index, 2, EntryKind.COMMAND, b"forged")
        for target in (1, 2):
            before = state(c[target])
            for message in (
                AppendRequest(2, 1, 0, LogId(2, last.index), (), 0),
                AppendRequest(2, 1, 0, LogId(1, last.index - 1), (forged,), 0),
            ):
                with self.assertRaises(InvalidMessage):
                    c[target].core.request("token", NON_MEMBER, message, c.now)
            with self.assertRaises(InvalidMessage):
                c[target].core.snapshot_offered(NON_MEMBER, 2, LogId(2, last.index), c.now)
            self.assertEqual(before, state(c[target]))

    def test_real_leader_replaces_a_non_member_that_claimed_its_term(self) -> None:
        """The follower drops the non-member's entries, because they have the same positions as the real ones."""
        c, last = self.c, self.leader.core.last
        forged = Entry.make(last.index + 1, 2, EntryKind.COMMAND, b"forged")
        self.assertTrue(c.ask(3, NON_MEMBER, AppendRequest(2, 1, 0, last, (forged,), 0)).success)
        self.assertEqual((c[3].core.leader_id, c[3].core.last), (NON_MEMBER, LogId(2, last.index + 1)))
        self.leader.crash()
        self.leader.start()
        c.elect(2)
        self.assertEqual((c[3].core.leader_id, c[3].core.term), (2, 2))
        c[2].propose(b"y")
        c.advance(1)
        self.assertEqual([node.commands for node in c.nodes.values()], [[b"x", b"y"]] * 3)

    def test_entries_of_the_real_leader_survive_an_append_from_a_non_member(self) -> None:
        """After a restart, a member does not know the leader of its term, and may not know the commit index."""
        for knows_commit, forges in product((False, True), repeat=2):
            with self.subTest(knows_commit=knows_commit, forges=forges):
                c = CoreCluster(3)
                leader = c.elect(1, settle=knows_commit)
                leader.write(*[b"x"] * knows_commit)
                c[3].restart()
                last = c[3].core.last
                self.assertEqual((leader.core.commit_index, c[3].core.commit_index > 1), (last.index, knows_commit))
                forged = (Entry.make(last.index + 1, 1, EntryKind.COMMAND, b"forged"),) if forges else ()
                self.assertTrue(c.ask(3, NON_MEMBER, AppendRequest(1, 1, 0, last, forged, 0)).success)
                c.ask(3, 1, HeartbeatRequest(1, 0, 9))
                self.assertEqual((c[3].core.leader_id, c[3].core.last), (1, last))

    def test_entries_of_a_non_member_are_dropped_even_after_it_goes_silent(self) -> None:
        c, last = self.c, self.leader.core.last
        forged = Entry.make(last.index + 1, 2, EntryKind.COMMAND, b"forged")
        c.isolate(3)
        for _ in range(2):
            c.ask(3, NON_MEMBER, AppendRequest(2, 1, 0, last, (forged,), 0))
            c.advance(c.config.election_timeout_max)
        self.assertIsNone(c[3].core.leader_id)
        c.ask(3, 2, HeartbeatRequest(2, 0, 1))
        self.assertEqual(c[3].core.last, last)

    def test_cluster_time_from_a_non_member_is_dropped_with_its_entries(self) -> None:
        """The entries are truncated when a member turns out to lead the term."""
        c = self.c
        last, before = c[3].core.last, c[3].core.elapsed_ms
        forged = Entry.make(last.index + 1, 2, EntryKind.COMMAND, elapsed_ms=1 << 50)
        c.ask(3, NON_MEMBER, AppendRequest(2, 1, 0, last, (forged,), 0))
        c.ask(3, 2, HeartbeatRequest(2, 0, 1))
        self.assertEqual((c[3].core.last, c[3].core.elapsed_ms), (last, before))
