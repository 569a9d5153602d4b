"""Elections and pre-votes (§5.2, dissertation §9.6, H-06 to H-13, H-16, J-03, J-04, J-07, J-10)."""

from __future__ import annotations

import random
from unittest import TestCase

import pytest

from tests.kits.raft.core_cluster import CoreCluster, Node
from tests.kits.raft.core_scripts import PAST_ELECTION_TIMEOUT, add_learners, elected_cluster, vote
from zlayer_consensus.raft import (
    Effects,
    HeartbeatRequest,
    LogId,
    Role,
    VoteReply,
    VoteRequest,
)


class ElectionTests(TestCase):
    """How a leader is elected (§5.2)."""

    def test_follower_without_a_leader_campaigns_and_wins(self) -> None:
        cluster = CoreCluster(3)
        cluster.advance(4.0)
        self.assertEqual(
            (cluster[1].role, cluster[2].role, cluster[3].role), (Role.LEADER, Role.FOLLOWER, Role.FOLLOWER)
        )
        self.assertEqual({node.core.leader_id for node in cluster.nodes.values()}, {1})

    def test_single_node_elects_itself_immediately(self) -> None:
        """Even a single node gets its first term by an election (J-10)."""
        cluster = CoreCluster(1)
        cluster.advance(0.0)
        self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.LEADER, 1))
        self.assertEqual(cluster[1].machine[0].term, 0)

    def test_single_node_waits_for_its_own_vote_however_slow_its_disk_is(self) -> None:
        for seconds in (2.0, 3.2, 60.0):
            cluster = CoreCluster(1)
            cluster[1].hold_disk = True
            cluster.advance(seconds)
            cluster[1].sync(1)
            self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.LEADER, 1))

    def test_single_node_does_not_give_up_its_election_at_a_tick_that_it_did_not_ask_for(self) -> None:
        cluster = CoreCluster(1)
        cluster[1].input("tick")
        cluster.sleep(PAST_ELECTION_TIMEOUT)
        cluster[1].input("tick")
        cluster[1].sync()
        self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.LEADER, 1))

    def test_leader_that_is_asked_to_campaign_keeps_leading(self) -> None:
        _, leader = elected_cluster(3)
        self.assertEqual(leader.input("campaign"), Effects())

    def test_learner_forgets_a_silent_leader(self) -> None:
        """A learner does not campaign, but it must not send clients to a leader that is gone."""
        cluster, leader = elected_cluster(3)
        add_learners(cluster, 4)
        cluster.isolate(leader.id)
        cluster.cut({4})
        self.assertEqual(cluster[4].core.leader_id, leader.id)
        cluster.advance(PAST_ELECTION_TIMEOUT)
        self.assertIsNone(cluster[4].core.leader_id)
        cluster.heal()
        cluster.advance(6.0)
        self.assertEqual((cluster[4].role, cluster[4].core.leader_id), (Role.LEARNER, cluster.leader().id))

    def test_minority_cannot_elect_a_leader(self) -> None:
        cluster = CoreCluster(5)
        cluster.cut({1, 2}, {3}, {4}, {5})
        cluster.advance(60.0)
        self.assertEqual(cluster.leaders, {})
        self.assertEqual({node.core.term for node in cluster.nodes.values()}, {0})

    @pytest.mark.slow
    def test_split_votes_end_with_a_leader_despite_similar_timeouts(self) -> None:
        """Four nodes start at the same time, with timeouts that differ only slightly (H-16)."""
        for seed in range(20):
            cluster = CoreCluster(4, enable_prevote=bool(seed % 2), election_timeout_max_ms=1600)
            for node in cluster.nodes.values():
                node.random = random.Random(seed * 10 + node.id).random
                node.restart()
            cluster.advance(30.0)
            self.assertEqual(len({node.core.leader_id for node in cluster.nodes.values()}), 1, seed)

    def test_each_campaign_draws_a_new_timeout_within_the_configured_bounds(self) -> None:
        cluster = CoreCluster(3)
        cluster.isolate(1)
        waits = set()
        for _ in range(10):
            before = cluster.now
            cluster[1].core.campaign(cluster.now)
            wake = cluster[1].core.next_wake
            assert wake is not None
            waits.add(round(wake - before, 6))
            self.assertTrue(cluster.config.election_timeout_min <= wake - before <= cluster.config.election_timeout_max)
        self.assertGreater(len(waits), 5, "most of the ten timeouts should differ")

    def test_lost_vote_requests_are_sent_again_during_the_campaign(self) -> None:
        cluster = CoreCluster(3)
        cluster.cut()
        cluster[1].input("campaign")
        cluster.settle()
        cluster.heal()
        for peer in (2, 3):
            cluster.time_out(VoteRequest, 1, peer)
        cluster.advance(0.3)
        self.assertEqual(cluster[1].role, Role.LEADER)

    def test_pre_vote_reply_is_not_counted_as_a_vote(self) -> None:
        """A reply counts only if its kind, term and campaign are those of the current campaign (J-03)."""
        cluster = CoreCluster(3)
        cluster[1].input("campaign")
        pre = cluster.sent(VoteRequest)[0].message
        cluster[1].input("response", 2, pre, VoteReply(term=0, campaign=pre.campaign, pre_vote=False, granted=True))
        self.assertEqual(cluster[1].role, Role.PRE_CANDIDATE, "a vote was counted as a pre-vote")
        cluster[1].input("response", 2, pre, VoteReply(term=0, campaign=pre.campaign, pre_vote=True, granted=True))
        self.assertEqual(cluster[1].role, Role.CANDIDATE)
        cluster[1].sync()
        cluster[1].input("response", 3, pre, VoteReply(term=0, campaign=pre.campaign, pre_vote=True, granted=True))
        self.assertEqual(cluster[1].role, Role.CANDIDATE, "a pre-vote was counted as a vote")
        real = cluster.sent(VoteRequest)[-1].message
        self.assertFalse(real.pre_vote)
        for reply in (
            VoteReply(term=1, campaign=pre.campaign, pre_vote=False, granted=True),
            VoteReply(term=1, campaign=real.campaign, pre_vote=True, granted=True),
        ):
            cluster[1].input("response", 3, real, reply)
            self.assertEqual(cluster[1].role, Role.CANDIDATE)

    def test_vote_granted_in_an_older_term_is_not_counted(self) -> None:
        """A node that grants a vote has adopted the candidate's term, so this reply is stale (J-03)."""
        cluster = CoreCluster(3, enable_prevote=False)
        cluster[1].input("campaign")
        cluster[1].sync()
        request = cluster.sent(VoteRequest)[0].message
        cluster[1].input(
            "response", 2, request, VoteReply(term=0, campaign=request.campaign, pre_vote=False, granted=True)
        )
        self.assertEqual(cluster[1].role, Role.CANDIDATE)

    def test_pre_vote_replies_after_the_election_are_ignored(self) -> None:
        """The leader keeps its role and term, whether the pre-vote was granted or refused (J-07)."""
        cluster = CoreCluster(5)
        cluster[1].input("campaign")
        late = cluster.sent(VoteRequest, target=5)[0]
        cluster.wire.remove(late)
        cluster.settle()
        self.assertEqual(cluster[1].role, Role.LEADER)
        for granted in (True, False):
            cluster[1].input(
                "response",
                5,
                late.message,
                VoteReply(term=1, campaign=late.message.campaign, pre_vote=True, granted=granted),
            )
        self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.LEADER, 1))

    def test_pre_votes_of_an_earlier_campaign_are_ignored(self) -> None:
        """Each campaign counts only the replies to its own requests (J-03)."""
        cluster = CoreCluster(5)
        cluster[1].input("campaign")
        first = cluster.sent(VoteRequest, target=2)[0].message
        cluster[1].input("campaign")
        for peer in (2, 3):
            cluster[1].input(
                "response", peer, first, VoteReply(term=0, campaign=first.campaign, pre_vote=True, granted=True)
            )
        self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.PRE_CANDIDATE, 0))

    def test_pre_vote_from_before_a_failed_election_is_ignored_in_the_next_campaign(self) -> None:
        cluster = CoreCluster(3)
        cluster[1].input("campaign")
        cluster.deliver(*cluster.sent(VoteRequest))
        timely, late = cluster.sent(VoteReply)
        cluster.deliver(timely)
        self.assertEqual(cluster[1].role, Role.CANDIDATE)

        cluster[1].input("campaign")
        cluster.deliver(late)
        self.assertEqual(cluster[1].role, Role.PRE_CANDIDATE)

    def test_votes_of_an_earlier_campaign_are_ignored(self) -> None:
        """A vote for the previous campaign must not elect the candidate in the current one (J-03)."""
        cluster = CoreCluster(3, enable_prevote=False)
        cluster[1].input("campaign")
        cluster[1].sync()
        first = cluster.sent(VoteRequest, target=2)[0].message
        cluster[1].input("campaign")
        cluster[1].sync()
        cluster[1].input("response", 2, first, VoteReply(term=1, campaign=first.campaign, pre_vote=False, granted=True))
        self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.CANDIDATE, 2))

    def test_only_lost_vote_requests_are_sent_again_and_each_once(self) -> None:
        cluster = CoreCluster(5)
        cluster[1].input("campaign")
        request = cluster.sent(VoteRequest)[0].message
        for voter in (2, 3):
            cluster.wire.clear()
            cluster[1].input("send_failed", voter, request)
            cluster.sleep(cluster.config.heartbeat_interval)
            cluster[1].input("tick")
            self.assertEqual([each.target for each in cluster.sent(VoteRequest)], [voter])

    def test_leader_is_elected_with_timeouts_far_below_a_second(self) -> None:
        cluster = CoreCluster(3, heartbeat_interval_ms=20, election_timeout_min_ms=150, election_timeout_max_ms=300)
        cluster.advance(0.5)
        self.assertTrue(cluster.leader().core.leads)

    def test_refusals_of_an_earlier_campaign_do_not_count_in_the_next(self) -> None:
        """Node 2 refuses both times, and its reply arrives first. Node 1 wins with the vote of node 3."""
        cluster = CoreCluster(3, logs={1: [], 2: [1], 3: []}, terms={1: 1, 3: 1})
        candidate = cluster[1]
        candidate.input("campaign")
        for request in cluster.sent(VoteRequest):
            refusal = VoteReply(1, request.message.campaign, True, False)
            candidate.input("response", request.target, request.message, refusal)
        cluster.wire.clear()
        self.assertIs(candidate.role, Role.FOLLOWER)

        candidate.input("campaign")
        cluster.settle()
        self.assertIs(candidate.role, Role.LEADER)

    def test_member_starts_as_a_trusted_follower_or_learner(self) -> None:
        cluster, _ = elected_cluster(2, 3)
        cluster.restart()
        self.assertEqual([node.role for node in cluster.nodes.values()], [Role.FOLLOWER, Role.FOLLOWER, Role.LEARNER])
        self.assertFalse(cluster[2].core.distrusted)

    def test_each_change_of_role_term_or_leader_is_reported_once(self) -> None:
        cluster = CoreCluster(3)
        candidate = cluster[1]
        candidate.changes.clear()
        cluster.elect(1)
        cluster.advance(0.5)
        reported = [(change.role, change.term, change.leader_id) for change in candidate.changes]
        self.assertEqual(reported, [(Role.PRE_CANDIDATE, 0, None), (Role.CANDIDATE, 1, None), (Role.LEADER, 1, 1)])

    def test_member_with_the_highest_random_number_campaigns_within_the_longest_election_timeout(self) -> None:
        cluster = CoreCluster(2)
        cluster[2].crash()
        cluster[1].random = lambda: 0.999
        cluster[1].restart()
        cluster.advance(cluster.config.election_timeout_max)
        self.assertIs(cluster[1].role, Role.PRE_CANDIDATE)


class ElectionTimerTests(TestCase):
    """A voter leaves the others an election timeout in which to become the leader, or to show that they lead."""

    def assert_waits(self, node: Node) -> None:
        cluster = node.cluster
        self.assertGreater(node.core.next_wake or 0.0, cluster.now)
        cluster.cut()
        cluster.advance(0.9 * cluster.config.election_timeout_min)
        self.assertEqual(node.role, Role.FOLLOWER)

    def test_voter_without_pre_vote_waits_after_the_bootstrap(self) -> None:
        cluster = CoreCluster(3, enable_prevote=False)
        self.assert_waits(cluster[1])

    def test_new_cluster_waits_only_for_the_random_part_of_the_timeout(self) -> None:
        cluster = CoreCluster(3)
        cluster.advance(cluster.config.election_timeout_max - cluster.config.election_timeout_min)
        self.assertEqual([cluster[each].role for each in (1, 2, 3)].count(Role.LEADER), 1)

    def test_voter_waits_after_a_restart(self) -> None:
        cluster = CoreCluster(3)
        cluster[1].restart()
        self.assert_waits(cluster[1])

    def test_voter_waits_after_it_has_granted_a_vote(self) -> None:
        cluster = CoreCluster(3)
        cluster.sleep(cluster.config.election_timeout_min)
        self.assertTrue(cluster.send_request(1, 2, vote(1)).granted)
        self.assert_waits(cluster[1])

    def test_leader_waits_after_a_candidate_that_it_refuses_has_deposed_it(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster.advance(1.0)
        self.assertFalse(cluster.send_request(1, 2, vote(2, transfer=True)).granted)
        self.assert_waits(leader)


class PreVoteTests(TestCase):
    def test_pre_vote_changes_no_state(self) -> None:
        """A pre-vote writes nothing, changes no term or vote, and does not reset the voter's timer (H-06, J-03)."""
        cluster = CoreCluster(3)
        before = cluster[2].core.next_wake
        reply = cluster.send_request(2, 1, vote(9, pre=True))
        self.assertEqual(reply, VoteReply(term=0, campaign=1, pre_vote=True, granted=True))
        self.assertEqual((cluster[2].core.term, cluster[2].core.voted_for, cluster[2].core.next_wake), (0, 0, before))
        self.assertEqual(cluster[2].disk.pending, [])
        cluster[1].input("campaign")
        self.assertEqual((cluster[1].core.term, cluster[1].core.voted_for, cluster[1].disk.pending), (0, 0, []))

    def test_refused_pre_vote_carries_the_term_of_the_voter(self) -> None:
        """The pre-candidate learns a newer term from the refusal (H-06)."""
        cluster = CoreCluster(3, logs={1: [1], 2: [1], 3: [1]}, terms={1: 1, 2: 5, 3: 1})
        self.assertEqual(
            cluster.send_request(2, 1, vote(2, LogId(1, 2), pre=True)),
            VoteReply(term=5, campaign=1, pre_vote=True, granted=False),
        )

    def test_pre_vote_is_refused_by_a_voter_that_has_reached_the_term_of_the_election(self) -> None:
        """That voter may have voted in the term already."""
        cluster = CoreCluster(3, logs={}, terms={2: 1})
        cluster[1].input("campaign")
        cluster.deliver(*cluster.sent(VoteRequest))
        granted = {each.source: each.message.granted for each in cluster.sent(VoteReply)}
        self.assertEqual(granted, {2: False, 3: True})

    def test_election_after_a_pre_vote_does_not_depose_a_live_leader(self) -> None:
        """Only the election of a leadership transfer may do that (H-09)."""
        cluster, leader = elected_cluster(3)
        cluster[3].input("campaign")
        request = cluster.sent(VoteRequest, 3, 2)[0].message
        cluster[3].input(
            "response", 2, request, VoteReply(term=1, campaign=request.campaign, pre_vote=True, granted=True)
        )
        cluster[3].sync()
        self.assertEqual(cluster[3].role, Role.CANDIDATE)

        cluster.deliver(*cluster.sent(VoteRequest))
        self.assertEqual((leader.role, cluster[2].core.leader_id), (Role.LEADER, 1))

    def test_pre_vote_of_a_former_target_of_a_transfer_does_not_depose_a_live_leader(self) -> None:
        """The permission to disregard the leader ends with the election of the transfer (H-09)."""
        cluster, former = elected_cluster(3)
        former.input("transfer", "transfer", 3)
        cluster.settle()
        leader = cluster.elect(2)

        cluster[3].input("campaign")
        cluster.advance(0.5)
        self.assertEqual(leader.stepped_down, [])

    def test_node_with_newer_log_but_older_term_is_elected(self) -> None:
        """Node 2 has the newer log. It learns the newer term from the refusal of node 1, and then wins (H-07, J-04)."""
        cluster = CoreCluster(3, logs={1: [1], 2: [1, 3], 3: []}, terms={1: 5, 2: 3})
        cluster[3].crash()
        cluster.advance(12.0)
        self.assertEqual((cluster[2].role, cluster[2].core.leader_id, cluster[1].core.leader_id), (Role.LEADER, 2, 2))
        self.assertGreater(cluster[2].core.term, 5)

    def test_node_with_a_newer_term_deposes_a_stale_leader(self) -> None:
        """The node replies to the leader with the newer term, so that it is not left out of the cluster (H-07)."""
        cluster = CoreCluster(3, leader=1)
        cluster.send_request(3, 2, vote(6, LogId(9, 9), transfer=True))
        self.assertEqual(cluster[3].core.term, 6)
        cluster.advance(10.0)
        self.assertGreater(cluster.leader().core.term, 6)
        self.assertEqual({node.core.leader_id for node in cluster.nodes.values()}, {cluster.leader().id})

    def test_follower_with_a_live_leader_refuses_votes(self) -> None:
        """A follower refuses votes and pre-votes until its leader has been silent for an election timeout (H-09)."""
        cluster = CoreCluster(3, leader=1)
        for pre in (True, False):
            reply = cluster.send_request(2, 3, vote(9, LogId(8, 9), pre=pre))
            self.assertEqual((reply.granted, reply.term, cluster[2].core.term), (False, 1, 1))
        cluster.sleep(1.6)
        self.assertTrue(cluster.send_request(2, 3, vote(9, LogId(8, 9))).granted)

    def test_follower_refuses_to_vote_in_the_term_of_its_leader(self) -> None:
        """A term that has a leader needs no election, even if the follower has not voted in it (H-09)."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, HeartbeatRequest(term=4, commit=0, round=1))
        self.assertFalse(cluster.send_request(1, 3, vote(4)).granted)
        self.assertEqual(cluster[1].core.voted_for, 0)

    def test_leader_refuses_votes_except_for_a_transfer(self) -> None:
        """A vote request with a newer term makes the leader step down only if it is part of a transfer (H-09)."""
        cluster = CoreCluster(3, leader=1)
        self.assertFalse(cluster.send_request(1, 3, vote(9, LogId(8, 9))).granted)
        self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.LEADER, 1))
        self.assertTrue(cluster.send_request(1, 3, vote(9, LogId(8, 9), transfer=True)).granted)
        self.assertEqual(cluster[1].role, Role.FOLLOWER)

    def test_disruptive_candidate_does_not_raise_the_term_of_the_others(self) -> None:
        """Without pre-vote, a candidate that cannot receive messages raises its own term with every campaign (H-10)."""
        cluster = CoreCluster(3, enable_prevote=False, leader=1)
        cluster.cut_link(1, 3, both=False)
        cluster.cut_link(2, 3, both=False)
        cluster.advance(30.0)
        self.assertGreater(cluster[3].core.term, 5, "node 3 should have campaigned many times")
        self.assertEqual((cluster[1].role, cluster[1].core.term, cluster[2].core.term), (Role.LEADER, 1, 1))

    def test_pre_vote_request_does_not_reset_the_election_timer(self) -> None:
        """A pre-vote request is no evidence that the leader is alive (H-11)."""
        cluster = CoreCluster(3, leader=1)
        cluster.sleep(1.0)
        cluster.send_request(2, 3, vote(2, pre=True))
        wake = cluster[2].core.next_wake
        cluster.sleep(0.6)
        cluster.send_request(2, 3, vote(2, pre=True))
        self.assertEqual(cluster[2].core.next_wake, wake)
        self.assertTrue(cluster.send_request(2, 3, vote(2, cluster[2].core.last, pre=True)).granted)

    def test_refused_vote_request_does_not_reset_the_election_timer(self) -> None:
        """A node with a fast clock and an old log must not keep the others from campaigning (§5.2)."""
        cluster = CoreCluster(3, enable_prevote=False)
        cluster.elect(1).write(b"a")
        cluster.isolate(1)
        cluster.sleep(1.6)
        wake = cluster[2].core.next_wake
        for term in range(5, 10):
            self.assertFalse(cluster.send_request(2, 3, vote(term)).granted)
            self.assertEqual((cluster[2].core.term, cluster[2].core.next_wake), (term, wake))

    def test_learner_votes_but_never_campaigns(self) -> None:
        """The learner may already be a voter in the candidate's log, although not yet in its own (H-13)."""
        cluster = CoreCluster(3)
        cluster.add_blank(4)
        self.assertIsNone(cluster[4].core.next_wake)
        cluster[4].input("campaign")
        self.assertEqual((cluster[4].role, cluster.wire), (Role.LEARNER, []))
        self.assertTrue(cluster.send_request(4, 1, vote(3)).granted)
        cluster[4].restart()
        self.assertEqual((cluster[4].core.term, cluster[4].core.voted_for, cluster[4].role), (3, 1, Role.LEARNER))


class BootstrapTests(TestCase):
    def test_node_without_a_configuration_does_nothing_at_a_tick(self) -> None:
        blank = CoreCluster(1).add_blank(2)
        self.assertEqual(blank.input("tick"), Effects())

    def test_renamed_node_is_the_member_with_its_new_id(self) -> None:
        cluster = CoreCluster(3)
        core = cluster.add_blank(4).core
        core.rename(3)
        core.bootstrap(cluster.membership, cluster.now)
        self.assertEqual((core.node_id, core.role), (3, Role.FOLLOWER))

    def test_bootstrap_refuses_a_log_that_is_not_empty(self) -> None:
        """An initial configuration must never overwrite an existing log."""
        cluster = CoreCluster(3)
        with self.assertRaises(ValueError):
            cluster[1].core.bootstrap(cluster.membership, cluster.now)
