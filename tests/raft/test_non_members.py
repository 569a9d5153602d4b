"""Which messages from non-members are accepted, and which are refused without effect (A-21, H-05, H-15)."""

from __future__ import annotations

from itertools import product
from unittest import TestCase

from tests.kits.raft.core_cluster import CoreCluster, Node, member
from zlayer_consensus.errors import InvalidMessage, InvariantBroken, NotLeader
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
"""How many terms a non-member may be ahead."""
NON_MEMBER = 9
FAR_INDEX = 99
"""An index beyond the end of every log in these tests."""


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


class NonMemberTermTests(TestCase):
    """A non-member must not be able to raise the term of the cluster to its maximum."""

    def refused(self, cluster: CoreCluster, target: int, message: object) -> None:
        before = state(cluster[target])
        with self.assertRaises(InvalidMessage):
            cluster[target].core.request("token", NON_MEMBER, message, cluster.now)  # type: ignore[arg-type]
        self.assertEqual(before, state(cluster[target]))

    def test_very_high_term_from_a_non_member_is_refused(self) -> None:
        """One message with the maximum term would prevent elections forever, even after a restart."""
        cluster = CoreCluster(3)
        leader = cluster.elect(1)
        last = leader.core.last
        for term in (leader.core.term + MAX_TERM_JUMP + 1, MAX_TERM):
            for target in cluster.nodes:
                for message in (
                    VoteRequest(term, LogId(term, FAR_INDEX), campaign=1),
                    VoteRequest(term, LogId(term, FAR_INDEX), campaign=1, transfer=True),
                    VoteRequest(term, LogId(term, FAR_INDEX), campaign=1, pre_vote=True),
                    HeartbeatRequest(term, commit=0, round=1),
                    AppendRequest(term, stream=0, seq=0, prev=last, entries=(), commit=0),
                    TimeoutNowRequest(term),
                    ReadIndexRequest(term, context=1),
                ):
                    self.refused(cluster, target, message)
                with self.assertRaises(InvalidMessage):
                    cluster[target].core.snapshot_offered(NON_MEMBER, term, LogId(term, FAR_INDEX), cluster.now)
        cluster.advance(5)
        self.assertEqual((leader.role, leader.core.term), (Role.LEADER, 1))
        leader.propose(b"x")
        cluster.advance(1)
        self.assertEqual([node.commands for node in cluster.nodes.values()], [[b"x"]] * 3)

    def test_non_member_with_a_plausible_term_gets_votes_and_can_lead(self) -> None:
        """A voter that lags behind may not know its new leader yet."""
        cluster = CoreCluster(3)
        self.assertTrue(cluster.send_request(1, NON_MEMBER, VoteRequest(MAX_TERM_JUMP, CONFIG, campaign=1)).granted)
        self.assertEqual(
            cluster.send_request(1, NON_MEMBER, HeartbeatRequest(MAX_TERM_JUMP, commit=0, round=1)).term, MAX_TERM_JUMP
        )
        entry = Entry.make(2, MAX_TERM_JUMP, EntryKind.COMMAND, b"x")
        self.assertTrue(
            cluster.send_request(
                1, NON_MEMBER, AppendRequest(MAX_TERM_JUMP, stream=1, seq=0, prev=CONFIG, entries=(entry,), commit=2)
            ).success
        )
        self.assertEqual((cluster[1].core.leader_id, cluster[1].commands), (NON_MEMBER, [b"x"]))

    def test_any_term_is_accepted_from_a_member(self) -> None:
        cluster = CoreCluster(3)
        self.assertTrue(cluster.send_request(1, 2, VoteRequest(MAX_TERM - 1, CONFIG, campaign=1)).granted)
        self.assertEqual(cluster.send_request(1, 3, HeartbeatRequest(MAX_TERM, commit=0, round=1)).term, MAX_TERM)
        cluster = CoreCluster(3)
        cluster.elect(2).input("heartbeat")
        request = cluster.sent(HeartbeatRequest, target=1)[0].message
        cluster[2].input("response", 1, request, HeartbeatReply(MAX_TERM, request.round, last_index=0, commit=0))
        self.assertEqual((cluster[2].role, cluster[2].core.term), (Role.FOLLOWER, MAX_TERM))

    def test_newly_added_node_follows_its_leader_at_any_term(self) -> None:
        """A new node knows no members, so it must follow any leader. It still refuses to vote in a far higher term."""
        cluster = CoreCluster(3, terms={1: MAX_TERM - 9, 2: MAX_TERM - 9, 3: MAX_TERM - 9}, logs={})
        leader = cluster.elect(1)
        cluster.settle()
        cluster.add_blank(4)
        self.refused(cluster, 4, VoteRequest(MAX_TERM - 8, LogId(1, 9), campaign=1))
        leader.change("add", AddLearner(member(4)))
        cluster.advance(1)
        self.assertEqual(cluster[4].core.term, leader.core.term)
        self.assertEqual(cluster[4].core.last, leader.core.last)

    def test_learner_with_a_term_from_a_non_member_does_not_depose_the_leader(self) -> None:
        """Someone who sends the maximum term to a blank node must not be able to disable the cluster that adds it."""
        cluster = CoreCluster(3)
        leader = cluster.elect(1)
        cluster.add_blank(4)
        cluster.send_request(4, NON_MEMBER, HeartbeatRequest(MAX_TERM, commit=0, round=1))
        self.assertEqual(cluster[4].core.term, MAX_TERM)
        leader.change("add", AddLearner(member(4)))
        cluster.advance(5)
        self.assertEqual({node.core.term for node in cluster.nodes.values() if node.id < 4}, {1})
        self.assertEqual((leader.role, leader.done["add"]), (Role.LEADER, LogId(1, 3)))


class TransferTests(TestCase):
    def test_transfer_vote_from_a_non_member_is_refused(self) -> None:
        """A transfer vote bypasses leader stickiness, so only members may ask for one (H-09)."""
        cluster = CoreCluster(3)
        leader = cluster.elect(1)
        cluster.settle()
        request = VoteRequest(term=2, last=LogId(5, FAR_INDEX), campaign=1, transfer=True)
        for target in (1, 2):
            before = state(cluster[target])
            reply = cluster.send_request(target, NON_MEMBER, request)
            self.assertEqual(reply, VoteReply(term=1, campaign=1, pre_vote=False, granted=False))
            self.assertEqual(before, state(cluster[target]))
        self.assertTrue(cluster.send_request(2, 3, request).granted)
        self.assertEqual(leader.role, Role.LEADER)


class NonMemberLeaderTests(TestCase):
    """A non-member that violates an invariant is refused, and does not stop the node (H-05, J-28, H-25)."""

    def setUp(self) -> None:
        self.cluster = CoreCluster(3)
        self.leader = self.cluster.elect(1)
        self.leader.propose(b"x")
        self.cluster.advance(1)

    def test_non_member_claiming_to_be_a_second_leader_is_refused(self) -> None:
        cluster, last = self.cluster, self.leader.core.last
        for target in (1, 2):
            before = state(cluster[target])
            for message in (
                HeartbeatRequest(term=1, commit=0, round=1),
                AppendRequest(term=1, stream=1, seq=0, prev=last, entries=(), commit=0),
            ):
                with self.assertRaises(InvalidMessage):
                    cluster[target].core.request("token", NON_MEMBER, message, cluster.now)
            with self.assertRaises(InvalidMessage):
                cluster[target].core.snapshot_offered(NON_MEMBER, 1, LogId(1, FAR_INDEX), cluster.now)
            self.assertEqual(before, state(cluster[target]))
        with self.assertRaises(InvariantBroken):
            cluster.send_request(2, 3, HeartbeatRequest(term=1, commit=0, round=1))

    def test_non_member_cannot_tell_a_follower_that_it_is_distrusted(self) -> None:
        self.cluster.send_request(2, NON_MEMBER, HeartbeatRequest(term=2, commit=0, round=1, distrusted=True))
        self.assertFalse(self.cluster[2].core.distrusted)

    def test_non_member_contradicting_a_committed_entry_is_refused(self) -> None:
        cluster, last = self.cluster, self.leader.core.last
        forged = Entry.make(last.index, 2, EntryKind.COMMAND, b"forged")
        for target in (1, 2):
            before = state(cluster[target])
            for message in (
                AppendRequest(term=2, stream=1, seq=0, prev=LogId(2, last.index), entries=(), commit=0),
                AppendRequest(term=2, stream=1, seq=0, prev=LogId(1, last.index - 1), entries=(forged,), commit=0),
            ):
                with self.assertRaises(InvalidMessage):
                    cluster[target].core.request("token", NON_MEMBER, message, cluster.now)
            with self.assertRaises(InvalidMessage):
                cluster[target].core.snapshot_offered(NON_MEMBER, 2, LogId(2, last.index), cluster.now)
            self.assertEqual(before, state(cluster[target]))

    def test_real_leader_replaces_a_non_member_that_claimed_its_term(self) -> None:
        """The follower drops the non-member's entries, because they have the same positions as the real ones."""
        cluster, last = self.cluster, self.leader.core.last
        forged = Entry.make(last.index + 1, 2, EntryKind.COMMAND, b"forged")
        self.assertTrue(
            cluster.send_request(
                3, NON_MEMBER, AppendRequest(term=2, stream=1, seq=0, prev=last, entries=(forged,), commit=0)
            ).success
        )
        self.assertEqual((cluster[3].core.leader_id, cluster[3].core.last), (NON_MEMBER, LogId(2, last.index + 1)))
        self.leader.crash()
        self.leader.start()
        cluster.elect(2)
        self.assertEqual((cluster[3].core.leader_id, cluster[3].core.term), (2, 2))
        cluster[2].propose(b"y")
        cluster.advance(1)
        self.assertEqual([node.commands for node in cluster.nodes.values()], [[b"x", b"y"]] * 3)

    def test_entries_of_the_real_leader_survive_an_append_from_a_non_member(self) -> None:
        """After a restart, a member does not know the leader of its term, and may not know the commit index."""
        for knows_commit, forges in product((False, True), repeat=2):
            with self.subTest(knows_commit=knows_commit, forges=forges):
                cluster = CoreCluster(3)
                leader = cluster.elect(1, settle=knows_commit)
                leader.write(*[b"x"] * knows_commit)
                cluster[3].restart()
                last = cluster[3].core.last
                self.assertEqual(
                    (leader.core.commit_index, cluster[3].core.commit_index > 1), (last.index, knows_commit)
                )
                forged = (Entry.make(last.index + 1, 1, EntryKind.COMMAND, b"forged"),) if forges else ()
                self.assertTrue(
                    cluster.send_request(
                        3, NON_MEMBER, AppendRequest(term=1, stream=1, seq=0, prev=last, entries=forged, commit=0)
                    ).success
                )
                cluster.send_request(3, 1, HeartbeatRequest(term=1, commit=0, round=9))
                self.assertEqual((cluster[3].core.leader_id, cluster[3].core.last), (1, last))

    def test_entries_of_a_non_member_are_dropped_even_after_it_goes_silent(self) -> None:
        cluster, last = self.cluster, self.leader.core.last
        forged = Entry.make(last.index + 1, 2, EntryKind.COMMAND, b"forged")
        cluster.isolate(3)
        for _ in range(2):
            cluster.send_request(
                3, NON_MEMBER, AppendRequest(term=2, stream=1, seq=0, prev=last, entries=(forged,), commit=0)
            )
            cluster.advance(cluster.config.election_timeout_max)
        self.assertIsNone(cluster[3].core.leader_id)
        cluster.send_request(3, 2, HeartbeatRequest(term=2, commit=0, round=1))
        self.assertEqual(cluster[3].core.last, last)

    def test_cluster_time_from_a_non_member_is_dropped_with_its_entries(self) -> None:
        """When a member turns out to lead the term, the follower discards the forged entry and its cluster time."""
        cluster = self.cluster
        last, before = cluster[3].core.last, cluster[3].core.elapsed_ms
        forged = Entry.make(last.index + 1, 2, EntryKind.COMMAND, elapsed_ms=1 << 50)
        cluster.send_request(
            3, NON_MEMBER, AppendRequest(term=2, stream=1, seq=0, prev=last, entries=(forged,), commit=0)
        )
        cluster.send_request(3, 2, HeartbeatRequest(term=2, commit=0, round=1))
        self.assertEqual((cluster[3].core.last, cluster[3].core.elapsed_ms), (last, before))

    def test_non_member_that_leads_a_later_term_replaces_entries_that_are_not_committed(self) -> None:
        """It was added by a configuration that this member has missed."""
        cluster = CoreCluster(3, logs={1: [1, 1]})
        refused = cluster.send_request(1, 77, AppendRequest(2, 0, 0, LogId(2, 3), (), 0))
        self.assertFalse(refused.success)

        entry = Entry.make(2, 2, EntryKind.COMMAND, b"new")
        cluster.send_request(1, 77, AppendRequest(2, 1, 0, LogId(0, 1), (entry,), 0))
        self.assertEqual(cluster[1].log, [(2, b"new")])

    def test_refusal_names_a_leader_that_is_not_a_known_member_by_its_id(self) -> None:
        cluster = CoreCluster(3)
        cluster.send_request(1, 77, HeartbeatRequest(term=1, commit=0, round=1))
        cluster[1].propose(b"a")
        error = cluster[1].refused["propose"]
        assert isinstance(error, NotLeader)
        self.assertEqual(error.leader_id, 77)

    def test_entries_of_earlier_terms_survive_the_false_claim_of_a_non_member(self) -> None:
        """They may be committed, although this member does not know that yet."""
        cluster = CoreCluster(3, logs={1: [1, 1]})
        before = cluster[1].log
        for sender in (77, 2):
            cluster.send_request(1, sender, HeartbeatRequest(term=2, commit=0, round=1))
        self.assertEqual((cluster[1].core.leader_id, cluster[1].log), (2, before))


class FalseClaimTests(TestCase):
    """Node 1 follows a non-member in term 2, until node 2 turns out to lead that term."""

    def setUp(self) -> None:
        self.cluster = CoreCluster(3, logs={1: [1, 1]}, max_in_snapshot_log_to_keep=0)
        self.node = self.cluster[1]
        self.last = self.node.core.last

    def append(self, sender: int, prev: LogId, *, seq: int = 0) -> LogId:
        """Send node 1 an entry of term 2 after ``prev``, and return its position."""
        entry = Entry.make(prev.index + 1, 2, EntryKind.COMMAND, b"from %d" % sender)
        self.cluster.send_request(1, sender, AppendRequest(2, stream=0, seq=seq, prev=prev, entries=(entry,), commit=0))
        return entry.id

    def heartbeat(self, sender: int, *, commit: int = 0) -> None:
        self.cluster.send_request(1, sender, HeartbeatRequest(term=2, commit=commit, round=1))

    def test_entries_of_all_appends_of_the_non_member_are_dropped(self) -> None:
        first = self.append(NON_MEMBER, self.last)
        self.append(NON_MEMBER, first, seq=1)
        self.heartbeat(2)
        self.assertEqual(self.node.core.last, self.last)

    def test_entries_of_the_non_member_are_dropped_although_they_have_replaced_older_ones(self) -> None:
        self.append(NON_MEMBER, CONFIG)
        self.heartbeat(2)
        self.assertEqual(self.node.log, [])

    def test_held_append_of_the_non_member_is_not_executed_among_those_of_the_real_leader(self) -> None:
        self.append(NON_MEMBER, LogId(2, self.last.index + 1), seq=1)
        real = self.append(2, self.last)
        self.assertEqual(self.node.core.last, real)

    def test_entries_that_only_the_non_member_has_verified_are_not_committed(self) -> None:
        """The real leader may have other entries at those indexes (H-24)."""
        self.append(NON_MEMBER, self.last)
        self.heartbeat(2, commit=self.last.index)
        self.assertEqual(self.node.commands, [])

    def test_entries_of_the_real_leader_survive_when_it_is_heard_again_after_a_silence(self) -> None:
        """The claim is settled once. The leader may have counted the entries since."""
        self.heartbeat(NON_MEMBER)
        real = self.append(2, self.last)
        self.cluster.isolate(1)
        self.cluster.advance(self.cluster.config.election_timeout_max)
        self.assertIsNone(self.node.core.leader_id)
        self.heartbeat(2)
        self.assertEqual(self.node.core.last, real)

    def test_member_whose_whole_log_is_purged_follows_the_real_leader(self) -> None:
        self.cluster.send_request(1, 3, AppendRequest(1, 0, 0, self.last, (), commit=self.last.index))
        self.node.snapshot()
        self.heartbeat(NON_MEMBER)
        self.heartbeat(2)
        self.assertEqual((self.node.core.leader_id, self.node.core.purged), (2, self.last))
