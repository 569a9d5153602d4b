"""Terms and votes (§5.1, §5.2, §5.4.1, H-01 to H-05, H-15, H-28, J-01, J-02, J-06, J-08, J-09)."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_cluster import CoreCluster
from tests.kits.raft.core_scripts import CONFIG, elected_cluster, vote, voters
from zlayer_consensus.errors import InvalidMessage, InvariantBroken
from zlayer_consensus.raft import (
    MAX_TERM,
    AppendRequest,
    HeartbeatReply,
    HeartbeatRequest,
    LogId,
    Role,
    VoteReply,
    VoteRequest,
)


class TermTests(TestCase):
    """How a node treats the term of a message (§5.1)."""

    def test_node_adopts_a_newer_term_and_refuses_an_older_one(self) -> None:
        cluster = CoreCluster(3)
        self.assertEqual(cluster.send_request(1, 2, HeartbeatRequest(term=5, commit=0, round=1)).term, 5)
        self.assertEqual((cluster[1].core.term, cluster[1].core.leader_id), (5, 2))
        old = cluster.send_request(1, 3, HeartbeatRequest(term=4, commit=0, round=1))
        self.assertEqual((old.term, cluster[1].core.leader_id), (5, 2))
        refused = cluster.send_request(1, 3, AppendRequest(term=4, stream=0, seq=0, prev=CONFIG, entries=(), commit=0))
        self.assertEqual((refused.term, refused.success), (5, False))

    def test_reply_with_a_newer_term_deposes_a_leader(self) -> None:
        cluster = CoreCluster(3)
        cluster.elect(1).input("heartbeat")
        request = cluster.sent(HeartbeatRequest, target=2)[0].message
        cluster[1].input("response", 2, request, HeartbeatReply(term=7, round=request.round, last_index=0, commit=0))
        self.assertEqual((cluster[1].role, cluster[1].core.term, cluster[1].core.leader_id), (Role.FOLLOWER, 7, None))

    def test_term_out_of_range_is_refused_without_effect(self) -> None:
        """A node adopts no invalid term from a request or a reply. ``MAX_TERM`` itself is valid (H-15)."""
        cluster = CoreCluster(3)
        for term in (-1, MAX_TERM + 1, 1 << 63):
            for message in (
                HeartbeatRequest(term, commit=0, round=1),
                vote(term),
                AppendRequest(term, stream=0, seq=0, prev=CONFIG, entries=(), commit=0),
            ):
                with self.assertRaises(InvalidMessage):
                    cluster[1].core.request("token", 2, message, cluster.now)
        cluster.elect(1).input("heartbeat")
        request = cluster.sent(HeartbeatRequest, target=2)[0].message
        cluster[1].input("response", 2, request, HeartbeatReply(1 << 63, request.round, last_index=0, commit=0))
        self.assertEqual((cluster[1].core.term, cluster[1].role), (1, Role.LEADER))
        self.assertEqual(cluster.send_request(3, 2, HeartbeatRequest(MAX_TERM, commit=0, round=1)).term, MAX_TERM)

    def test_node_in_the_highest_term_does_not_campaign(self) -> None:
        """No peer would accept the next term (H-15)."""
        cluster = CoreCluster(3, logs={}, terms={1: MAX_TERM})
        cluster[1].input("campaign")
        self.assertEqual((cluster[1].role, cluster.wire), (Role.FOLLOWER, []))

    def test_node_refuses_a_message_from_itself(self) -> None:
        """A wrong address can make a node connect to itself (H-28, J-65)."""
        cluster = CoreCluster(3)
        for message in (
            HeartbeatRequest(term=3, commit=0, round=1),
            vote(3),
            AppendRequest(term=3, stream=0, seq=0, prev=CONFIG, entries=(), commit=0),
        ):
            with self.assertRaises(InvalidMessage):
                cluster[1].core.request("token", 1, message, cluster.now)
        with self.assertRaises(InvalidMessage):
            cluster[1].core.snapshot_offered(1, 3, LogId(1, 9), cluster.now)
        self.assertEqual(cluster[1].core.term, 0)

    def test_follower_adopts_a_newer_term_of_the_same_leader(self) -> None:
        cluster, leader = elected_cluster(3)
        term = leader.core.term + 2
        reply = cluster.send_request(3, 1, HeartbeatRequest(term, commit=0, round=1))
        self.assertEqual((reply.term, cluster[3].core.term), (term, term))


class VoteTests(TestCase):
    def test_vote_is_sent_only_after_it_is_durable(self) -> None:
        """A crash before the write completes leaves no vote, so there must have been no reply (H-01)."""
        cluster = CoreCluster(3)
        cluster[1].hold_disk = True
        self.assertIsNone(cluster.send_request(1, 2, vote(1), sync=False))
        cluster[1].restart()
        self.assertEqual(cluster[1].core.voted_for, 0)
        self.assertTrue(cluster.send_request(1, 3, vote(1)).granted)
        cluster[1].restart()
        self.assertFalse(cluster.send_request(1, 2, vote(1)).granted)

    def test_candidate_requests_votes_only_after_its_own_vote_is_durable(self) -> None:
        """The requests wait for the write of the new term (H-01)."""
        cluster = CoreCluster(3, enable_prevote=False)
        cluster[1].hold_disk = True
        cluster[1].input("campaign")
        self.assertEqual((cluster[1].role, cluster[1].core.term), (Role.CANDIDATE, 1))
        self.assertEqual(cluster.sent(VoteRequest), [])
        cluster[1].sync()
        self.assertEqual({e.target for e in cluster.sent(VoteRequest)}, {2, 3})

    def test_durable_vote_of_an_earlier_campaign_does_not_start_the_requests_of_the_next(self) -> None:
        """The disk is so slow that the node has campaigned twice before the first write completes (H-01)."""
        cluster = CoreCluster(3, enable_prevote=False)
        cluster[1].input("campaign")
        cluster[1].input("campaign")
        cluster[1].sync(1)
        self.assertEqual(cluster.sent(VoteRequest), [])
        cluster[1].sync(1)
        self.assertEqual([each.message.term for each in cluster.sent(VoteRequest)], [2, 2])

    def test_candidate_of_an_older_term_does_not_get_the_vote_of_the_current_term(self) -> None:
        cluster = CoreCluster(3, logs={}, terms={1: 5})
        self.assertFalse(cluster.send_request(1, 2, vote(4)).granted)
        self.assertTrue(cluster.send_request(1, 3, vote(5)).granted)

    def test_single_node_becomes_leader_only_after_its_own_vote_is_durable(self) -> None:
        """A candidate must not count its own vote while a crash could still lose it (H-01, J-21)."""
        cluster = CoreCluster(1, enable_prevote=False)
        cluster[1].hold_disk = True
        cluster[1].input("tick")
        self.assertEqual(cluster[1].role, Role.CANDIDATE)
        cluster[1].sync()
        self.assertEqual(cluster[1].role, Role.LEADER)
        self.assertFalse(cluster[1].core.leads)
        cluster[1].sync()
        self.assertTrue(cluster[1].core.leads)

    def test_node_votes_for_only_one_candidate_per_term(self) -> None:
        """A node repeats its vote for the same candidate and refuses any other, even after a restart (H-02)."""
        cluster = CoreCluster(3)
        self.assertTrue(cluster.send_request(1, 2, vote(1)).granted)
        self.assertTrue(cluster.send_request(1, 2, vote(1)).granted)
        self.assertFalse(cluster.send_request(1, 3, vote(1)).granted)
        cluster[1].restart()
        self.assertTrue(cluster.send_request(1, 2, vote(1)).granted)
        self.assertFalse(cluster.send_request(1, 3, vote(1)).granted)

    def test_pre_candidate_grants_duplicate_request_for_its_earlier_vote(self) -> None:
        """A duplicate request is granted even if the voter has started its own pre-vote meanwhile (H-02)."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, vote(1))
        cluster[1].input("campaign")
        self.assertEqual(cluster[1].role, Role.PRE_CANDIDATE)
        self.assertTrue(cluster.send_request(1, 2, vote(1)).granted)
        self.assertEqual(cluster[1].role, Role.FOLLOWER)

    def test_candidate_does_not_vote_for_another_candidate(self) -> None:
        """A candidate has already voted for itself in its term (H-02)."""
        cluster = CoreCluster(3, enable_prevote=False)
        cluster[1].input("campaign")
        cluster[1].sync()
        self.assertFalse(cluster.send_request(1, 2, vote(1)).granted)
        self.assertEqual((cluster[1].role, cluster[1].core.voted_for), (Role.CANDIDATE, 1))

    def test_vote_is_granted_only_to_a_candidate_with_an_up_to_date_log(self) -> None:
        """Logs are compared by their last term first, and then by their last index (H-03, §5.4.1)."""
        mine = LogId(3, 4)
        cluster = CoreCluster(3, logs={1: [1, 2, 3]})
        for term, index, granted in (
            (2, 9, False),
            (3, 3, False),
            (3, 4, True),
            (3, 5, True),
            (4, 2, True),
            (0, 1, False),
        ):
            for pre in (True, False):
                self.assertEqual(cluster[1].core.last, mine)
                asked = cluster[1].core.term + 1
                self.assertIs(
                    cluster.send_request(1, 2, vote(asked, LogId(term, index), pre=pre)).granted,
                    granted,
                    (term, index, pre),
                )

    def test_candidate_counts_only_granted_votes_and_each_voter_once(self) -> None:
        """A reply in the candidate's term is not a vote unless it says so (J-06)."""
        cluster = CoreCluster(5, enable_prevote=False)
        cluster[1].input("campaign")
        cluster[1].sync()
        request = cluster.sent(VoteRequest)[0].message
        for peer in (2, 3):
            cluster[1].input(
                "response", peer, request, VoteReply(term=1, campaign=request.campaign, pre_vote=False, granted=False)
            )
        self.assertEqual(cluster[1].role, Role.CANDIDATE)
        cluster[1].input(
            "response", 4, request, VoteReply(term=1, campaign=request.campaign, pre_vote=False, granted=True)
        )
        self.assertEqual(cluster[1].role, Role.CANDIDATE)
        cluster[1].input(
            "response", 4, request, VoteReply(term=1, campaign=request.campaign, pre_vote=False, granted=True)
        )
        self.assertEqual(cluster[1].role, Role.CANDIDATE, "one voter counted twice")
        cluster[1].input(
            "response", 5, request, VoteReply(term=1, campaign=request.campaign, pre_vote=False, granted=True)
        )
        self.assertEqual(cluster[1].role, Role.LEADER)

    def test_append_in_the_same_term_keeps_the_vote(self) -> None:
        """Only a newer term clears the vote (J-08)."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, vote(1))
        cluster.send_request(1, 2, AppendRequest(term=1, stream=0, seq=0, prev=CONFIG, entries=(), commit=0))
        cluster.send_request(1, 2, HeartbeatRequest(term=1, commit=0, round=1))
        self.assertEqual(cluster[1].core.voted_for, 2)
        cluster.sleep(10)
        self.assertFalse(cluster.send_request(1, 3, vote(1)).granted)

    def test_follower_accepts_a_leader_that_it_did_not_vote_for(self) -> None:
        """Another candidate may have won the term (J-09)."""
        cluster = CoreCluster(3)
        cluster.send_request(1, 2, vote(1))
        self.assertTrue(
            cluster.send_request(
                1, 3, AppendRequest(term=1, stream=0, seq=0, prev=CONFIG, entries=(), commit=0)
            ).success
        )
        self.assertEqual((cluster[1].core.leader_id, cluster[1].core.voted_for), (3, 2))

    def test_candidate_follows_the_leader_of_its_term(self) -> None:
        """The candidate keeps its vote for itself, and drops the vote requests that it has not sent yet (H-04)."""
        cluster = CoreCluster(3, enable_prevote=False)
        cluster[1].hold_disk = True
        cluster[1].input("campaign")
        cluster.send_request(
            1, 2, AppendRequest(term=1, stream=0, seq=0, prev=CONFIG, entries=(), commit=0), sync=False
        )
        self.assertEqual((cluster[1].role, cluster[1].core.voted_for, cluster[1].core.leader_id), (Role.FOLLOWER, 1, 2))
        cluster[1].sync()
        self.assertEqual(cluster.sent(VoteRequest), [])
        self.assertEqual(cluster[1].role, Role.FOLLOWER)

    def test_second_leader_in_one_term_stops_the_node(self) -> None:
        """Neither a leader nor a follower may ignore this violation of election safety (H-05)."""
        for message in (
            HeartbeatRequest(term=1, commit=0, round=1),
            AppendRequest(term=1, stream=0, seq=0, prev=CONFIG, entries=(), commit=0),
        ):
            cluster = CoreCluster(3, leader=1)
            with self.assertRaisesRegex(InvariantBroken, "term 1"):
                cluster.send_request(1, 2, message)
            with self.assertRaisesRegex(InvariantBroken, "nodes 1 and 2 both lead"):
                cluster.send_request(3, 2, message)
            self.assertIsNone(cluster[3].core.next_wake)

    def test_second_leader_in_one_term_stops_a_leader_that_is_removing_itself(self) -> None:
        """It is no longer a member, but it knows that its own claim to the term is true (H-05)."""
        cluster, leader = elected_cluster(3)
        leader.change("remove", voters(2, 3))
        while leader.id in leader.core.membership.members:
            cluster.sync()
            cluster.deliver(cluster.wire[0])
        with self.assertRaisesRegex(InvariantBroken, "both lead"):
            cluster.send_request(1, 2, HeartbeatRequest(leader.core.term, commit=0, round=1))

    def test_purging_the_log_keeps_term_and_vote(self) -> None:
        """After a snapshot, a purge and a restart, the node still refuses a second vote in the term (J-02)."""
        cluster = CoreCluster(3, max_in_snapshot_log_to_keep=0)
        cluster.elect(1).write(b"a", seconds=0.5)
        cluster[3].snapshot()
        self.assertEqual(cluster[3].core.purged, cluster[3].core.last)
        cluster[3].restart()
        self.assertEqual(cluster[3].core.voted_for, 1)
        self.assertFalse(cluster.send_request(3, 2, vote(1, LogId(1, 9))).granted)

    def test_terms_and_votes_survive_restarts_of_all_nodes(self) -> None:
        """A node that forgot its term or vote could vote twice, and elect two leaders in one term (J-01)."""
        cluster = CoreCluster(3)
        for _ in range(20):
            cluster.advance(2.0)
            votes = {node.id: (node.core.term, node.core.voted_for) for node in cluster.nodes.values()}
            for node in cluster.nodes.values():
                node.sync()
                node.crash()
            for node in cluster.nodes.values():
                node.start()
            self.assertEqual(votes, {node.id: (node.core.term, node.core.voted_for) for node in cluster.nodes.values()})
        cluster.advance(10.0)
        self.assertEqual(cluster.leader().core.term, max(cluster.leaders))
        self.assertGreater(len(cluster.leaders), 5, "the restarts should have caused many elections")
