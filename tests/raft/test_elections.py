"""Elections and pre-votes (§5.2, dissertation §9.6, H-06 to H-13, H-16, J-03, J-04, J-07, J-10)."""

from __future__ import annotations

import random
from unittest import TestCase

from tests.kits.core_cluster import CoreCluster
from tests.kits.core_scripts import add_learners, led, vote
from zlayer_consensus.raft import (
    HeartbeatRequest,
    LogId,
    Role,
    VoteReply,
    VoteRequest,
)


class ElectionTests(TestCase):
    """How a leader is elected (§5.2)."""

    def test_a_follower_without_a_leader_campaigns_and_wins(self) -> None:
        c = CoreCluster(3)
        c.advance(4.0)
        self.assertEqual((c[1].role, c[2].role, c[3].role), (Role.LEADER, Role.FOLLOWER, Role.FOLLOWER))
        self.assertEqual({node.core.leader_id for node in c.nodes.values()}, {1})

    def test_single_node_elects_itself_immediately(self) -> None:
        """Even a single node gets its first term by an election (J-10)."""
        c = CoreCluster(1)
        c.advance(0.0)
        self.assertEqual((c[1].role, c[1].core.term), (Role.LEADER, 1))
        self.assertEqual(c[1].machine[0].term, 0)

    def test_a_learner_forgets_a_silent_leader(self) -> None:
        """A learner does not campaign, but it must not send clients to a leader that is gone."""
        c, leader = led(3)
        add_learners(c, 4)
        c.isolate(leader.id)
        c.cut({4})
        self.assertEqual(c[4].core.leader_id, leader.id)
        c.advance(3.1)
        self.assertIsNone(c[4].core.leader_id)
        c.heal()
        c.advance(6.0)
        self.assertEqual((c[4].role, c[4].core.leader_id), (Role.LEARNER, c.leader().id))

    def test_minority_cannot_elect_a_leader(self) -> None:
        c = CoreCluster(5)
        c.cut({1, 2}, {3}, {4}, {5})
        c.advance(60.0)
        self.assertEqual(c.leaders, {})
        self.assertEqual({node.core.term for node in c.nodes.values()}, {0})

    def test_split_votes_end_with_a_leader_despite_similar_timeouts(self) -> None:
        """Four nodes start at the same time, with timeouts that differ only slightly (H-16)."""
        for seed in range(20):
            c = CoreCluster(4, enable_prevote=bool(seed % 2), election_timeout_max_ms=1600)
            for node in c.nodes.values():
                node.random = random.Random(seed * 10 + node.id).random
                node.restart()
            c.advance(30.0)
            self.assertEqual(len({node.core.leader_id for node in c.nodes.values()}), 1, seed)

    def test_each_campaign_draws_a_new_timeout_within_the_configured_bounds(self) -> None:
        c = CoreCluster(3)
        c.isolate(1)
        waits = set()
        for _ in range(10):
            before = c.now
            c[1].core.campaign(c.now)
            wake = c[1].core.next_wake
            assert wake is not None
            waits.add(round(wake - before, 6))
            self.assertTrue(1.5 <= wake - before <= 3.0)
        self.assertGreater(len(waits), 5)

    def test_lost_vote_requests_are_sent_again_during_the_campaign(self) -> None:
        c = CoreCluster(3)
        c.cut()
        c[1].input("campaign")
        c.settle()
        c.heal()
        for peer in (2, 3):
            c.time_out(VoteRequest, 1, peer)
        c.advance(0.3)
        self.assertEqual(c[1].role, Role.LEADER)

    def test_pre_vote_reply_is_not_counted_as_a_vote(self) -> None:
        """A reply counts only if its kind, term and campaign are those of the current campaign (J-03)."""
        c = CoreCluster(3)
        c[1].input("campaign")
        pre = c.sent(VoteRequest)[0].message
        c[1].input("response", 2, pre, VoteReply(0, pre.campaign, False, True))
        self.assertEqual(c[1].role, Role.PRE_CANDIDATE, "a vote was counted as a pre-vote")
        c[1].input("response", 2, pre, VoteReply(0, pre.campaign, True, True))
        self.assertEqual(c[1].role, Role.CANDIDATE)
        c[1].sync()
        c[1].input("response", 3, pre, VoteReply(0, pre.campaign, True, True))
        self.assertEqual(c[1].role, Role.CANDIDATE, "a pre-vote was counted as a vote")
        real = c.sent(VoteRequest)[-1].message
        self.assertFalse(real.pre_vote)
        for reply in (VoteReply(1, pre.campaign, False, True), VoteReply(1, real.campaign, True, True)):
            c[1].input("response", 3, real, reply)
            self.assertEqual(c[1].role, Role.CANDIDATE)

    def test_vote_granted_in_an_older_term_is_not_counted(self) -> None:
        """A node that grants a vote has adopted the candidate's term, so this reply is stale (J-03)."""
        c = CoreCluster(3, enable_prevote=False)
        c[1].input("campaign")
        c[1].sync()
        request = c.sent(VoteRequest)[0].message
        c[1].input("response", 2, request, VoteReply(0, request.campaign, False, True))
        self.assertEqual(c[1].role, Role.CANDIDATE)

    def test_pre_vote_replies_after_the_election_are_ignored(self) -> None:
        """The leader keeps its role and term, whether the pre-vote was granted or refused (J-07)."""
        c = CoreCluster(5)
        c[1].input("campaign")
        late = c.sent(VoteRequest, target=5)[0]
        c.wire.remove(late)
        c.settle()
        self.assertEqual(c[1].role, Role.LEADER)
        for granted in (True, False):
            c[1].input("response", 5, late.message, VoteReply(1, late.message.campaign, True, granted))
        self.assertEqual((c[1].role, c[1].core.term), (Role.LEADER, 1))

    def test_pre_votes_of_an_earlier_campaign_are_ignored(self) -> None:
        """Each campaign counts only the replies to its own requests (J-03)."""
        c = CoreCluster(5)
        c[1].input("campaign")
        first = c.sent(VoteRequest, target=2)[0].message
        c[1].input("campaign")
        for peer in (2, 3):
            c[1].input("response", peer, first, VoteReply(0, first.campaign, True, True))
        self.assertEqual((c[1].role, c[1].core.term), (Role.PRE_CANDIDATE, 0))

    def test_votes_of_an_earlier_campaign_are_ignored(self) -> None:
        """A vote for the previous campaign must not elect the candidate in the current one (J-03)."""
        c = CoreCluster(3, enable_prevote=False)
        c[1].input("campaign")
        c[1].sync()
        first = c.sent(VoteRequest, target=2)[0].message
        c[1].input("campaign")
        c[1].sync()
        c[1].input("response", 2, first, VoteReply(1, first.campaign, False, True))
        self.assertEqual((c[1].role, c[1].core.term), (Role.CANDIDATE, 2))


class PreVoteTests(TestCase):
    def test_pre_vote_changes_no_state(self) -> None:
        """It changes neither the term, the vote nor the timer, and causes no write at either node (H-06, J-03)."""
        c = CoreCluster(3)
        before = c[2].core.next_wake
        reply = c.ask(2, 1, vote(9, pre=True))
        self.assertEqual(reply, VoteReply(0, 1, True, True))
        self.assertEqual((c[2].core.term, c[2].core.voted_for, c[2].core.next_wake), (0, 0, before))
        self.assertEqual(c[2].disk.pending, [])
        c[1].input("campaign")
        self.assertEqual((c[1].core.term, c[1].core.voted_for, c[1].disk.pending), (0, 0, []))

    def test_refused_pre_vote_carries_the_term_of_the_voter(self) -> None:
        """The pre-candidate learns a newer term from the refusal (H-06)."""
        c = CoreCluster(3, logs={1: [1], 2: [1], 3: [1]}, terms={1: 1, 2: 5, 3: 1})
        self.assertEqual(c.ask(2, 1, vote(2, LogId(1, 2), pre=True)), VoteReply(5, 1, True, False))

    def test_node_with_newer_log_but_older_term_is_elected(self) -> None:
        """Node 1 has the newer term and node 2 the newer log.

        Node 2 learns the term from a refusal, and wins (H-07, J-04).
        """
        c = CoreCluster(3, logs={1: [1], 2: [1, 3], 3: []}, terms={1: 5, 2: 3})
        c[3].crash()
        c.advance(12.0)
        self.assertEqual((c[2].role, c[2].core.leader_id, c[1].core.leader_id), (Role.LEADER, 2, 2))
        self.assertGreater(c[2].core.term, 5)

    def test_node_with_a_newer_term_deposes_a_stale_leader(self) -> None:
        """The node replies to the leader with the newer term, so that it is not left out of the cluster (H-07)."""
        c = CoreCluster(3, leader=1)
        c.ask(3, 2, vote(6, LogId(9, 9), transfer=True))
        self.assertEqual(c[3].core.term, 6)
        c.advance(10.0)
        self.assertGreater(c.leader().core.term, 6)
        self.assertEqual({node.core.leader_id for node in c.nodes.values()}, {c.leader().id})

    def test_follower_with_a_live_leader_refuses_votes(self) -> None:
        """It refuses votes and pre-votes of any term until the leader has been silent for an election timeout (H-09)."""
        c = CoreCluster(3, leader=1)
        for pre in (True, False):
            reply = c.ask(2, 3, vote(9, LogId(8, 9), pre=pre))
            self.assertEqual((reply.granted, reply.term, c[2].core.term), (False, 1, 1))
        c.sleep(1.6)
        self.assertTrue(c.ask(2, 3, vote(9, LogId(8, 9))).granted)

    def test_follower_refuses_to_vote_in_the_term_of_its_leader(self) -> None:
        """This holds even if the follower has not voted in that term (H-09)."""
        c = CoreCluster(3)
        c.ask(1, 2, HeartbeatRequest(4, 0, 1))
        self.assertFalse(c.ask(1, 3, vote(4)).granted)
        self.assertEqual(c[1].core.voted_for, 0)

    def test_leader_refuses_votes_except_for_a_transfer(self) -> None:
        """Only a failed quorum check or a leadership transfer makes it step down (H-09)."""
        c = CoreCluster(3, leader=1)
        self.assertFalse(c.ask(1, 3, vote(9, LogId(8, 9))).granted)
        self.assertEqual((c[1].role, c[1].core.term), (Role.LEADER, 1))
        self.assertTrue(c.ask(1, 3, vote(9, LogId(8, 9), transfer=True)).granted)
        self.assertEqual(c[1].role, Role.FOLLOWER)

    def test_follower_with_a_live_leader_grants_a_transfer_vote(self) -> None:
        """If the leader has asked for the election, only the candidate's log decides (H-09)."""
        c = CoreCluster(3, leader=1)
        self.assertTrue(c.ask(2, 3, vote(2, LogId(8, 9), transfer=True)).granted)

    def test_disruptive_candidate_does_not_raise_the_term_of_the_others(self) -> None:
        """Without pre-vote, a candidate that cannot receive messages raises its own term with every campaign (H-10)."""
        c = CoreCluster(3, enable_prevote=False, leader=1)
        c.cut_link(1, 3, both=False)
        c.cut_link(2, 3, both=False)
        c.advance(30.0)
        self.assertGreater(c[3].core.term, 5)
        self.assertEqual((c[1].role, c[1].core.term, c[2].core.term), (Role.LEADER, 1, 1))

    def test_pre_vote_request_does_not_reset_the_election_timer(self) -> None:
        """A pre-vote request is no evidence that the leader is alive (H-11)."""
        c = CoreCluster(3, leader=1)
        c.sleep(1.0)
        c.ask(2, 3, vote(2, pre=True))
        wake = c[2].core.next_wake
        c.sleep(0.6)
        c.ask(2, 3, vote(2, pre=True))
        self.assertEqual(c[2].core.next_wake, wake)
        self.assertTrue(c.ask(2, 3, vote(2, c[2].core.last, pre=True)).granted)

    def test_refused_vote_request_does_not_reset_the_election_timer(self) -> None:
        """Otherwise a node with a fast clock and an old log could keep the others from campaigning (§5.2)."""
        c = CoreCluster(3, enable_prevote=False)
        c.elect(1).write(b"a")
        c.isolate(1)
        c.sleep(1.6)
        wake = c[2].core.next_wake
        for term in range(5, 10):
            self.assertFalse(c.ask(2, 3, vote(term)).granted)
            self.assertEqual((c[2].core.term, c[2].core.next_wake), (term, wake))

    def test_learner_votes_but_never_campaigns(self) -> None:
        """The candidate's log may already make it a voter, although its own log does not (H-13)."""
        c = CoreCluster(3)
        c.add_blank(4)
        self.assertIsNone(c[4].core.next_wake)
        c[4].input("campaign")
        self.assertEqual((c[4].role, c.wire), (Role.LEARNER, []))
        self.assertTrue(c.ask(4, 1, vote(3)).granted)
        c[4].restart()
        self.assertEqual((c[4].core.term, c[4].core.voted_for, c[4].role), (3, 1, Role.LEARNER))


class BootstrapTests(TestCase):
    def test_bootstrap_refuses_a_log_that_is_not_empty(self) -> None:
        """An initial configuration must never overwrite an existing log."""
        c = CoreCluster(3)
        with self.assertRaises(ValueError):
            c[1].core.bootstrap(c.membership, c.now)
