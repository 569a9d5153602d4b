"""Elections after evidence that the leader's process has ended."""

from __future__ import annotations

from itertools import permutations
from unittest import TestCase

import pytest

from tests.kits.raft.core_cluster import CoreCluster
from tests.kits.raft.core_scripts import PAST_ELECTION_TIMEOUT, elected_cluster, vote
from zlayer_consensus.raft import AppendRequest, HeartbeatRequest, LogId, Role, VoteReply, VoteRequest

SOON = 0.5
"""Seconds; the shortest election timeout is three times as long."""


def report_leader_down(cluster: CoreCluster, *node_ids: int) -> None:
    for node_id in node_ids:
        cluster[node_id].input("leader_down", cluster[node_id].core.leader_contact)


class FailoverTests(TestCase):
    def assert_elected(self, cluster: CoreCluster, term: int) -> None:
        cluster.advance(SOON)
        self.assertNotEqual(cluster.leader().id, 1)
        self.assertEqual(cluster.leader().core.term, term + 1)

    @pytest.mark.slow
    def test_failover_takes_one_election_in_any_order_of_failure_detection(self) -> None:
        for size in (3, 5):
            for order in permutations(range(2, size + 1)):
                for gap in (0.0, 0.02, 0.1):
                    for lagging in ((), (2,), (size,), (2, 3)[: size // 2]):
                        with self.subTest(order=order, gap=gap, lagging=lagging):
                            self.fail_over(order, gap, lagging)

    def fail_over(self, order: tuple[int, ...], gap: float, lagging: tuple[int, ...]) -> None:
        cluster, leader = elected_cluster(len(order) + 1)
        cluster.loses = lambda each: (
            each.source == 1 and each.target in lagging and isinstance(each.message, AppendRequest)
        )
        leader.write(b"committed")
        term = leader.core.term
        leader.crash()
        for node_id in order:
            if cluster[node_id].core.term == term:
                report_leader_down(cluster, node_id)
            cluster.advance(gap)
        self.assert_elected(cluster, term)
        self.assertEqual(cluster.leader().commands, [b"committed"])

    def test_simultaneous_pre_votes_do_not_split_the_vote(self) -> None:
        cluster, leader = elected_cluster()
        term = leader.core.term
        leader.crash()
        report_leader_down(cluster, 2, 3)
        cluster.sleep(0.1)
        cluster[2].input("tick")
        cluster[3].input("tick")
        cluster.deliver(*cluster.sent(VoteRequest, 2, 3), *cluster.sent(VoteRequest, 3, 2))
        self.assert_elected(cluster, term)

    def test_refused_pre_vote_is_retried_during_failover(self) -> None:
        """The requests of the others are lost, so a leader is elected only if node 2 repeats its refused pre-vote."""
        for size in (3, 5):
            cluster, leader = elected_cluster(size)
            term = leader.core.term
            leader.crash()
            cluster.loses = lambda each: each.source != 2 and isinstance(each.message, VoteRequest)
            report_leader_down(cluster, 2)
            cluster.advance(0.1)
            report_leader_down(cluster, *range(3, size + 1))
            self.assert_elected(cluster, term)

    def test_leader_is_elected_soon_if_last_voter_detects_the_crash_late(self) -> None:
        for size in (3, 4):
            for lags in (False, True):
                with self.subTest(size=size, lags=lags):
                    cluster, leader = elected_cluster(size)
                    if lags:
                        cluster.cut_link(1, size)
                    leader.write(b"committed")
                    term = leader.core.term
                    leader.crash()
                    report_leader_down(cluster, *range(2, size))
                    cluster.advance(0.6)
                    report_leader_down(cluster, size)
                    cluster.advance(0.1)
                    self.assertEqual(cluster.leader().core.term, term + 1)

    def test_election_is_retried_soon_after_a_split_vote(self) -> None:
        """Nodes 4 and 5 grant both pre-votes before the two candidates hear of each other."""
        cluster, leader = elected_cluster(5)
        term = leader.core.term
        leader.crash()
        report_leader_down(cluster, 2, 3, 4, 5)
        cluster.sleep(0.05)
        for candidate in (2, 3):
            cluster[candidate].input("tick")
            for voter in (4, 5):
                cluster.deliver(*cluster.sent(VoteRequest, candidate, voter))
                cluster.deliver(*cluster.sent(VoteReply, voter, candidate))
        cluster.sync()
        cluster.deliver(*cluster.sent(VoteRequest, 2, 4), *cluster.sent(VoteRequest, 3, 5))
        cluster.settle()
        self.assertEqual([cluster[each].core.voted_for for each in (2, 3, 4, 5)], [2, 3, 2, 3])
        self.assert_elected(cluster, term + 1)

    def test_minority_cannot_depose_a_leader_that_still_reaches_the_majority(self) -> None:
        cluster, leader = elected_cluster(5)
        cluster.cut_link(1, 2)
        cluster.cut_link(1, 3)
        report_leader_down(cluster, 2, 3)
        cluster.advance(20.0)
        self.assertEqual((leader.role, leader.stepped_down), (Role.LEADER, []))

    def test_leader_down_report_older_than_last_leader_message_is_ignored(self) -> None:
        cluster, _ = elected_cluster()
        contact = cluster[2].core.leader_contact
        cluster.advance(0.3)
        cluster[2].input("leader_down", contact)
        self.assertEqual(cluster[2].core.leader_id, 1)

    def test_follower_refuses_pre_votes_again_once_a_leader_reported_down_sends_a_message(self) -> None:
        cluster, leader = elected_cluster()
        report_leader_down(cluster, 2)
        cluster.advance(0.3)
        reply = cluster.send_request(
            2, 3, VoteRequest(leader.core.term + 1, leader.core.last, campaign=1, pre_vote=True)
        )
        self.assertEqual((cluster[2].core.leader_id, reply.granted), (1, False))

    def test_fast_failover_is_disabled_without_pre_vote(self) -> None:
        cluster, _ = elected_cluster(enable_prevote=False)
        self.assertIsNone(cluster[2].core.leader_contact)

    def test_only_a_follower_with_a_leader_can_report_it_down(self) -> None:
        cluster, _ = elected_cluster(3, 4)
        cluster[3].restart()
        self.assertEqual([node.id for node in cluster.nodes.values() if node.core.leader_contact], [2])

    def test_voters_start_their_pre_votes_one_after_the_other(self) -> None:
        cluster, _ = elected_cluster(5)
        report_leader_down(cluster, 2, 3, 4, 5)
        starts = [cluster.now, *[cluster[node_id].core.next_wake or 0.0 for node_id in (2, 3, 4, 5)]]
        self.assertEqual(starts, sorted(set(starts)))

    def test_refused_pre_vote_is_repeated_only_a_few_times(self) -> None:
        """The leader is alive, so both of the others refuse."""
        cluster, _ = elected_cluster()
        cluster.loses = lambda each: isinstance(each.message, HeartbeatRequest) and each.target == 2
        before = cluster.delivered[VoteRequest]
        report_leader_down(cluster, 2)
        cluster.advance(cluster.config.election_timeout_min)
        self.assertLessEqual(cluster.delivered[VoteRequest] - before, 2 * 6)


class RivalTests(TestCase):
    """Node 3 has found the leader down, and another voter asks it for a pre-vote."""

    def setUp(self) -> None:
        self.cluster, leader = elected_cluster(5)
        self.node = self.cluster[3]
        self.same = leader.core.last
        self.newer = self.same._replace(index=self.same.index + 1)
        self.older = self.same._replace(index=self.same.index - 1)
        leader.crash()
        report_leader_down(self.cluster, 3)

    def grants(self, sender: int, last: LogId) -> bool:
        reply = self.cluster.send_request(3, sender, vote(self.node.core.term + 1, last, pre=True))
        return bool(reply.granted)

    def start_pre_vote(self) -> None:
        self.cluster.sleep(SOON)
        self.node.input("tick")
        self.assertIs(self.node.role, Role.PRE_CANDIDATE)

    def answer(self, voter: int, granted: bool) -> None:
        """Reply to the newest request of node 3 to a voter."""
        request = self.cluster.sent(VoteRequest, 3, voter)[-1].message
        reply = VoteReply(self.node.core.term, request.campaign, request.pre_vote, granted)
        self.node.input("response", voter, request, reply)
        self.node.sync()

    def split_the_vote(self) -> None:
        """Let node 3 win its pre-vote, and then be refused so often that it needs the vote of the former leader."""
        for granted in (True, False):
            for voter in (4, 5):
                self.answer(voter, granted)
        self.assertIs(self.node.role, Role.CANDIDATE)

    def assert_older_log_starts_no_pre_vote(self) -> None:
        self.assertFalse(self.grants(2, self.older))
        self.assertEqual(self.node.input("tick").send, ())

    def test_of_two_pre_candidates_with_equal_logs_the_one_with_the_higher_id_gives_up(self) -> None:
        self.start_pre_vote()
        self.assertEqual((self.grants(4, self.same), self.node.role), (False, Role.PRE_CANDIDATE))
        self.assertEqual((self.grants(2, self.same), self.node.role), (True, Role.FOLLOWER))

    def test_pre_candidate_gives_up_for_a_rival_with_a_newer_log(self) -> None:
        self.start_pre_vote()
        self.assertEqual((self.grants(4, self.newer), self.node.role), (True, Role.FOLLOWER))

    def test_voter_that_has_not_started_its_pre_vote_grants_that_of_a_higher_id(self) -> None:
        self.assertTrue(self.grants(4, self.same))

    def test_usual_rules_apply_again_after_an_election_timeout(self) -> None:
        self.start_pre_vote()
        self.cluster.sleep(self.cluster.config.election_timeout_min)
        self.assertTrue(self.grants(4, self.same))

    def test_request_with_an_older_log_starts_the_pre_vote_at_once_but_does_not_restart_it(self) -> None:
        self.assertFalse(self.grants(2, self.older))
        self.assertNotEqual(self.node.input("tick").send, ())
        self.assertFalse(self.grants(2, self.older))
        self.assertEqual(self.node.input("tick").send, ())

    def test_voter_that_has_granted_a_pre_vote_does_not_compete_with_that_rival(self) -> None:
        self.assertTrue(self.grants(4, self.same))
        self.assert_older_log_starts_no_pre_vote()

    def test_voter_that_has_granted_a_vote_does_not_compete_with_that_candidate(self) -> None:
        self.assertTrue(self.cluster.send_request(3, 4, vote(self.node.core.term + 1, self.same)).granted)
        self.assert_older_log_starts_no_pre_vote()

    def test_failover_ends_when_the_leader_sends_a_message(self) -> None:
        self.cluster.send_request(3, 1, HeartbeatRequest(self.node.core.term, commit=0, round=1))
        self.assert_older_log_starts_no_pre_vote()

    def test_tie_is_broken_by_id_again_after_a_split_vote(self) -> None:
        self.start_pre_vote()
        self.split_the_vote()
        self.start_pre_vote()
        self.assertFalse(self.grants(4, self.same))

    def test_candidate_waits_for_the_vote_of_the_former_leader_once_the_failover_is_over(self) -> None:
        """That node may have been restarted meanwhile."""
        self.cluster.sleep(PAST_ELECTION_TIMEOUT)
        self.node.input("campaign")
        self.split_the_vote()
        self.cluster.sleep(SOON)
        self.node.input("tick")
        self.assertIs(self.node.role, Role.CANDIDATE)

    def test_request_with_an_older_log_does_not_end_an_election(self) -> None:
        self.start_pre_vote()
        report_leader_down(self.cluster, 4, 5)
        self.cluster.deliver(*self.cluster.sent(VoteRequest, 3))
        self.cluster.deliver(*self.cluster.sent(VoteReply, target=3))
        self.assertFalse(self.grants(2, self.older))
        self.node.input("tick")
        self.assertIs(self.node.role, Role.CANDIDATE)

    def test_election_that_can_still_be_won_goes_on_after_a_refusal(self) -> None:
        self.start_pre_vote()
        report_leader_down(self.cluster, 2, 4, 5)
        self.cluster.deliver(*self.cluster.sent(VoteRequest, 3))
        self.cluster.deliver(*self.cluster.sent(VoteReply, target=3))
        self.cluster.sync()
        request = self.cluster.sent(VoteRequest, 3, 5)[0].message
        self.node.input("response", 5, request, VoteReply(request.term, request.campaign, False, granted=False))

        self.cluster.sleep(SOON)
        self.node.input("tick")
        self.assertIs(self.node.role, Role.CANDIDATE)
