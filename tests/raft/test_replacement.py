"""A member that has lost its data is replaced by a successor, in one membership change."""

from __future__ import annotations

from dataclasses import replace
from unittest import TestCase

from tests.kits.raft.core_cluster import Node, member
from tests.kits.raft.core_scripts import UNTIL_CONSIDERED_DOWN, elected_cluster
from zlayer_consensus.errors import MembershipRefused
from zlayer_consensus.raft import AddLearner, ReplaceMember

SUCCESSOR = 9


def replacement_of(node_id: int) -> ReplaceMember:
    return ReplaceMember(node_id, replace(member(node_id), node_id=SUCCESSOR, incarnation=bytes(16)))


class ReplacementTests(TestCase):
    def refusal(self, leader: Node, node_id: int) -> str:
        last = leader.core.last
        leader.change("replace", replacement_of(node_id))
        error = leader.refused.pop("replace")
        assert isinstance(error, MembershipRefused)
        self.assertEqual(leader.core.last, last)
        return error.reason

    def test_successor_of_a_voter_has_its_name_and_gets_a_vote_once_it_has_caught_up(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster[3].crash()
        cluster.advance(UNTIL_CONSIDERED_DOWN)
        leader.change("replace", replacement_of(3))
        self.assertEqual(leader.core.membership.outgoing, {1, 2, 3})

        cluster.advance(0.5)
        membership = leader.core.committed_membership
        self.assertEqual((membership.voters, membership.tombstones), ({1, 2}, {3}))
        self.assertEqual(membership.members[SUCCESSOR].name, member(3).name)

        cluster.add_blank(SUCCESSOR)
        cluster.advance(1.0)
        self.assertEqual(leader.core.committed_membership.voters, {1, 2, SUCCESSOR})

    def test_successor_of_a_learner_stays_a_learner(self) -> None:
        cluster, leader = elected_cluster(1, 2)
        cluster[2].crash()
        cluster.advance(UNTIL_CONSIDERED_DOWN)
        leader.change("replace", replacement_of(2))
        cluster.add_blank(SUCCESSOR)
        cluster.advance(1.0)
        membership = leader.core.committed_membership
        self.assertEqual((membership.voters, membership.learners, membership.tombstones), ({1}, {SUCCESSOR}, {2}))

    def test_successor_of_a_learner_that_was_to_be_promoted_is_promoted(self) -> None:
        cluster, leader = elected_cluster(1)
        leader.change("add", AddLearner(member(2), auto_promote=True))
        cluster.advance(UNTIL_CONSIDERED_DOWN)
        leader.change("replace", replacement_of(2))
        cluster.add_blank(SUCCESSOR)
        cluster.advance(1.0)
        self.assertEqual(leader.core.committed_membership.voters, {1, SUCCESSOR})

    def test_member_that_may_still_be_running_is_not_replaced(self) -> None:
        cluster, leader = elected_cluster(3)
        cluster[3].crash()
        cluster.advance(1.0)
        for node_id in (1, 2, 3):
            self.assertEqual(self.refusal(leader, node_id), "invalid")

    def test_unknown_member_is_not_replaced(self) -> None:
        _, leader = elected_cluster(3)
        self.assertEqual(self.refusal(leader, 7), "unknown_member")

    def test_only_voter_is_not_replaced(self) -> None:
        _, leader = elected_cluster(1)
        self.assertEqual(self.refusal(leader, 1), "empty")

    def test_voter_is_not_replaced_unless_a_majority_is_reachable(self) -> None:
        """The learner 4 does not count, and the last heartbeat to node 2 got no reply."""
        cluster, leader = elected_cluster(3, 4)
        cluster[3].crash()
        cluster.advance(UNTIL_CONSIDERED_DOWN)
        cluster[2].crash()
        cluster.advance(0.3)
        self.assertEqual(self.refusal(leader, 3), "quorum_at_risk")

    def test_replacement_waits_for_the_promotion_of_another_member_unless_that_stays_silent(self) -> None:
        cluster, leader = elected_cluster(3)
        leader.change("add", AddLearner(member(4), auto_promote=True))
        cluster[3].crash()
        cluster.advance(UNTIL_CONSIDERED_DOWN)
        self.assertEqual(self.refusal(leader, 3), "in_progress")

        cluster.advance(10 * cluster.config.election_timeout_max)
        leader.change("replace", replacement_of(3))
        cluster.settle()
        self.assertIn("replace", leader.done)
