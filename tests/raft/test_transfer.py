"""Leadership transfer (dissertation §3.10, H-90 to H-95, J-14, J-46)."""

from __future__ import annotations

from unittest import TestCase

from tests.kits.raft.core_cluster import CoreCluster
from tests.kits.raft.core_scripts import UNTIL_CONSIDERED_DOWN, elected_cluster, numbers, voters
from zlayer_consensus.errors import NotLeader, TransferFailed, TransferInProgress
from zlayer_consensus.raft import (
    CANNOT_LEAD,
    AppendRequest,
    HeartbeatRequest,
    RemoveLearner,
    Role,
    SteppedDown,
    TimeoutNowReply,
    TimeoutNowRequest,
    VoteRequest,
)


class TransferTests(TestCase):
    def test_transfer_without_a_target_chooses_the_most_up_to_date_voter(self) -> None:
        cluster, leader = elected_cluster(3, 4)
        cluster.cut({1, 3, 4}, {2})
        leader.write(*numbers(5))
        leader.input("transfer", "t", None)
        self.assertEqual(leader.core.transferring, 3)
        cluster.settle()
        self.assertEqual(leader.done["t"], 3)

    def test_transfer_fails_if_the_target_crashes_after_timeout_now(self) -> None:
        """After an election timeout, the caller gets an error and the leader accepts proposals again (H-90, J-46)."""
        cluster, leader = elected_cluster(3)
        leader.input("transfer", "t", 3)
        cluster.deliver(*cluster.sent(TimeoutNowRequest))
        cluster[3].crash()
        cluster.wire.clear()
        self.assertIsNone(leader.propose(b"refused"))
        cluster.advance(cluster.config.election_timeout_max + 0.3)
        self.assertIsInstance(leader.refused["t"], TransferFailed)
        self.assertIsNone(leader.core.transferring)
        leader.write(b"a")
        self.assertEqual(leader.commands, [b"a"])

    def test_transfer_fails_if_no_leader_is_elected_after_the_old_one_has_stepped_down(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.input("transfer", "t", 3)
        cluster.deliver(*cluster.sent(TimeoutNowRequest))
        cluster.sync()
        cluster.deliver(*cluster.sent(VoteRequest, 3, 1))
        self.assertIs(leader.role, Role.FOLLOWER)

        cluster.sleep(cluster.config.election_timeout_max + 0.1)
        leader.input("tick")
        self.assertIsInstance(leader.refused["t"], TransferFailed)

    def test_transfer_fails_if_the_target_never_catches_up(self) -> None:
        """The transfer times out even if no TimeoutNow was ever sent, and every caller gets the error (H-90, H-93)."""
        cluster, leader = elected_cluster(3)
        cluster.isolate(3)
        leader.propose(b"a")
        for token in ("first", "again"):
            leader.input("transfer", token, 3)
        cluster.advance(4.0)
        self.assertEqual(cluster.delivered[TimeoutNowRequest], 0)
        self.assertEqual([TransferFailed] * 2, [type(leader.refused[token]) for token in ("first", "again")])

    def test_reelected_leader_forgets_an_earlier_leadership_transfer(self) -> None:
        """A leader that was deposed during a transfer accepts proposals when it is elected again (J-46)."""
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        leader.input("transfer", "t", 3)
        cluster.send_request(1, 2, HeartbeatRequest(term=2, commit=0, round=1))
        cluster.heal()
        cluster.wire.clear()
        cluster.sleep(3.0)
        for peer in (2, 3):
            cluster.time_out(HeartbeatRequest, 1, peer)
        cluster.elect(1)
        self.assertIsNone(leader.core.transferring)
        leader.write(b"a", seconds=0.5)
        self.assertEqual(leader.commands, [b"a"])
        self.assertIn("t", leader.refused)

    def test_transfer_fails_as_soon_as_the_former_leader_is_elected_again(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.input("transfer", "t", 3)
        cluster.wire.clear()
        leader.input("stand_aside", True)
        leader.input("stand_aside", False)
        cluster.wire.clear()
        cluster.elect(1)
        self.assertIsInstance(leader.refused["t"], TransferFailed)

    def test_timeout_now_waits_until_the_target_has_all_entries(self) -> None:
        """A target that lacks entries could lose the election, so the leader first brings it up to date (H-91)."""
        cluster, leader = elected_cluster(3)
        cluster.cut_link(1, 3)
        leader.write(b"a")
        leader.input("transfer", "t", 3)
        cluster.settle()
        self.assertEqual(cluster.delivered[TimeoutNowRequest], 0)
        cluster.heal()
        cluster.advance(1.0) if leader.core.progress()[3].match_index == leader.core.last.index else cluster.time_out(
            AppendRequest, 1, 3
        )
        cluster.advance(1.0)
        self.assertEqual((cluster[3].role, leader.done), (Role.LEADER, {"t": 3}))
        self.assertEqual(cluster[3].commands, [b"a"])

    def test_timeout_now_waits_until_the_log_of_the_leader_is_durable(self) -> None:
        """Even if the target has all entries, the leader first waits for its own pending write (H-91)."""
        cluster, leader = elected_cluster(3)
        leader.hold_disk = True
        leader.write(b"a")
        leader.input("transfer", "t", 3)
        self.assertEqual(cluster.sent(TimeoutNowRequest), [])
        leader.sync()
        self.assertEqual(len(cluster.sent(TimeoutNowRequest)), 1)

    def test_transfer_to_a_learner_non_member_or_dead_node_is_refused(self) -> None:
        """Only a live voter can take over. A transfer to the leader itself succeeds at once (H-92)."""
        cluster, leader = elected_cluster(3, 4)
        for target in (4, 9):
            leader.input("transfer", target, target)
            self.assertIsInstance(leader.refused[target], TransferFailed)
        leader.input("transfer", "self", 1)
        self.assertEqual(leader.done["self"], 1)
        cluster[3].crash()
        cluster.advance(UNTIL_CONSIDERED_DOWN)
        leader.input("transfer", "dead", 3)
        self.assertIsInstance(leader.refused["dead"], TransferFailed)
        self.assertIsNone(leader.core.transferring)
        leader.write(b"a")
        self.assertEqual(leader.commands, [b"a"])

    def test_follower_refuses_a_leadership_transfer_request(self) -> None:
        """Only the leader can transfer leadership (H-92)."""
        cluster, _ = elected_cluster(3)
        cluster[2].input("transfer", "t", 3)
        self.assertIsInstance(cluster[2].refused["t"], NotLeader)

    def test_leadership_transfer_fails_in_a_single_node_cluster(self) -> None:
        """There is no voter that could take over (H-92)."""
        cluster = CoreCluster(1)
        cluster.advance(0.0)
        cluster[1].input("transfer", "t", None)
        self.assertIsInstance(cluster[1].refused["t"], TransferFailed)

    def test_second_transfer_is_refused_unless_it_has_the_same_target(self) -> None:
        """A second request for the same target shares the outcome of the first (H-93)."""
        cluster, leader = elected_cluster(3)
        leader.input("transfer", "first", 3)
        leader.input("transfer", "again", 3)
        leader.input("transfer", "other", 2)
        error = leader.refused["other"]
        assert isinstance(error, TransferInProgress)
        self.assertEqual(error.target, 3)
        cluster.settle()
        self.assertEqual(leader.done, {"first": 3, "again": 3})
        self.assertEqual(set(leader.refused), {"other"})

    def test_timeout_now_from_an_older_term_or_a_non_leader_is_ignored(self) -> None:
        """The request gets a reply, but starts no election (H-94)."""
        cluster, leader = elected_cluster(3)
        leader.input("transfer", "t", 3)
        late = cluster.sent(TimeoutNowRequest)[0].message
        cluster.wire.clear()
        cluster.sleep(2.0)
        for node_id in (2, 3):
            cluster.send_request(node_id, 2 if node_id == 3 else 3, HeartbeatRequest(term=5, commit=0, round=1))
        self.assertEqual(cluster.send_request(3, 1, late), TimeoutNowReply(5))
        self.assertEqual((cluster[3].role, cluster[3].core.term), (Role.FOLLOWER, 5))
        self.assertIsInstance(cluster.send_request(3, 1, TimeoutNowRequest(5)), TimeoutNowReply)
        self.assertIsInstance(cluster.send_request(3, 1, TimeoutNowRequest(6)), TimeoutNowReply)
        self.assertEqual((cluster[3].role, cluster[3].core.term), (Role.FOLLOWER, 5))

    def test_timeout_now_from_an_earlier_term_of_the_same_leader_is_ignored(self) -> None:
        """Node 1 is the leader again, two terms later, when its old request arrives (H-94)."""
        cluster, leader = elected_cluster(3)
        for source, successor in ((1, 2), (2, 1)):
            cluster[source].input("transfer", "t", successor)
            cluster.settle()
        self.assertEqual((cluster[3].core.leader_id, cluster[3].core.term), (1, 3))
        cluster.send_request(3, 1, TimeoutNowRequest(1))
        self.assertEqual((cluster[3].role, cluster[3].core.term, leader.role), (Role.FOLLOWER, 3, Role.LEADER))

    def test_learner_ignores_timeout_now(self) -> None:
        """A node that is not a voter never campaigns (H-94, H-13)."""
        cluster, _ = elected_cluster(3, 4)
        cluster.send_request(4, 1, TimeoutNowRequest(1))
        self.assertEqual(cluster.sent(VoteRequest), [])

    def test_proposal_during_a_transfer_is_refused_without_being_appended(self) -> None:
        """The error names the transfer target (H-95)."""
        cluster, leader = elected_cluster(3)
        cluster.isolate(3)
        leader.propose(b"a")
        leader.input("transfer", "t", 3)
        last = leader.core.last
        self.assertIsNone(leader.propose(b"b"))
        error = leader.refused["propose"]
        assert isinstance(error, TransferInProgress)
        self.assertEqual((error.target, leader.core.last), (3, last))

    def test_lost_timeout_now_is_sent_again(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.input("transfer", "t", 3)
        cluster.drop(*cluster.sent(TimeoutNowRequest))
        cluster.advance(1.5)
        self.assertEqual((cluster[3].role, leader.done), (Role.LEADER, {"t": 3}))

    def test_leadership_transfer_fails_if_another_node_wins_the_election(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        leader.input("transfer", "t", 3)
        cluster.heal()
        cluster.wire.clear()
        cluster.elect(2)
        cluster.advance(1.0)
        self.assertIsInstance(leader.refused["t"], TransferFailed)

    def test_leadership_transfer_does_not_hang_if_its_target_is_demoted_meanwhile(self) -> None:
        """The transfer either succeeds or fails, and the cluster keeps accepting membership changes."""
        cluster, leader = elected_cluster(3)
        cluster.cut({1, 2}, {3})
        leader.change("remove", voters(1, 2, retain=True))
        leader.input("transfer", "t", 3)
        cluster.settle()
        cluster.heal()
        cluster.advance(6.0)
        self.assertIn("remove", leader.done)
        self.assertTrue({"t"} & (set(leader.refused) | set(leader.done)))
        now = cluster.leader()
        now.change("drop", RemoveLearner(3))
        cluster.advance(1.0)
        self.assertIn("drop", now.done)

    def test_transfer_to_a_voter_of_a_lower_rank_is_refused_with_the_reason(self) -> None:
        _, leader = elected_cluster(3)
        leader.core.rank_voters({1: 2, 2: 1, 3: CANNOT_LEAD})
        for target, reason in ((2, "older release"), (3, "cannot lead")):
            leader.input("transfer", target, target)
            self.assertIn(reason, str(leader.refused[target]))
        self.assertIsNone(leader.core.transferring)

    def test_transfer_without_a_target_chooses_the_voter_of_the_highest_rank(self) -> None:
        _, leader = elected_cluster(4)
        leader.core.rank_voters({1: 1, 2: 1, 3: 2})
        leader.input("transfer", "transfer", None)
        self.assertEqual(leader.core.transferring, 3)

    def test_timeout_now_is_sent_again_only_if_that_of_this_transfer_was_lost(self) -> None:
        cluster, leader = elected_cluster(3)
        term = leader.core.term
        leader.input("transfer", "transfer", 3)
        leader.input("send_failed", 2, TimeoutNowRequest(term))
        leader.input("send_failed", 3, TimeoutNowRequest(term - 1))
        leader.input("tick")
        self.assertEqual(len(cluster.sent(TimeoutNowRequest)), 1)

    def test_pending_read_and_transfer_both_fail_when_another_node_leads(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.input("read", "read")
        leader.input("transfer", "transfer", 3)
        cluster.send_request(1, 2, HeartbeatRequest(term=2, commit=0, round=1))
        self.assertIsInstance(leader.refused["read"], NotLeader)
        self.assertIsInstance(leader.refused["transfer"], TransferFailed)

    def test_leader_that_is_deposed_before_it_has_sent_timeout_now_does_not_report_a_transfer(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.propose(b"the target lacks this")
        leader.input("transfer", "transfer", 3)
        cluster.send_request(1, 2, HeartbeatRequest(term=2, commit=0, round=1))
        self.assertEqual(leader.stepped_down, [SteppedDown("newer_term", 2)])

    def test_leader_that_loses_its_quorum_during_a_transfer_reports_that_as_the_reason(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster.isolate(1)
        cluster.advance(1.0)
        leader.input("transfer", "transfer", 3)
        cluster.advance(cluster.config.election_timeout_max)
        self.assertEqual(leader.stepped_down, [SteppedDown("no_quorum")])
