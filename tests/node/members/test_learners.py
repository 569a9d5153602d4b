"""How a learner is added, promoted and removed, and how it shuts down."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster
from zlayer_consensus.errors import MembershipRefused, NodeRemoved, OutcomeUnknown
from zlayer_consensus.node._members import _admin
from zlayer_consensus.testing._node_internals import NodeInternals

from .._helpers import member_in


class LearnerTests(SynchronousTestCase):
    """Node 1 is the only voter, and node 2 is its learner."""

    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.cluster.step = 0.02
        self.leader = self.cluster.bootstrap(1)
        self.learner = self.cluster.make(2)
        self.cluster.result(self.leader.add_learner(2, self.learner.peer_address))

    def test_promotion_that_waits_for_its_learner_keeps_a_voter_that_was_added_meanwhile(self) -> None:
        added = self.cluster.make(3)
        self.cluster.isolate(self.learner)
        self.cluster.run(4.0, step=0.05)
        promotion = self.leader.promote_member(2, timeout=30)
        self.cluster.result(self.leader.add_member(3, added.peer_address))
        self.assertNoResult(promotion)

        self.cluster.network.heal()
        self.assertEqual(self.cluster.result(promotion).voter_ids, {1, 2, 3})

    def test_learner_of_a_sole_voter_waits_for_its_proposals_before_it_stops(self) -> None:
        self.cluster.result(self.learner.propose(["add", "n", 1]))
        proposal = self.learner.propose(["add", "n", 1])
        self.cluster.stop(2)
        self.assertEqual(self.successResultOf(proposal), 2)

    def test_learner_that_is_removed_during_its_second_isolation_stops_when_it_reconnects(self) -> None:
        cluster = self.cluster
        cluster.isolate(self.learner)
        cluster.until(lambda: self.learner.leader_id is None)
        cluster.network.heal()
        cluster.run(5.0, step=0.05)
        self.assertEqual(self.learner.leader_id, 1)

        cluster.isolate(self.learner)
        cluster.result(self.leader.remove_member(2))
        cluster.run(10.0, step=0.1)  # until the leader no longer tries to tell it
        cluster.network.heal()
        self.assertIsInstance(cluster.result(self.learner.when_stopped()), NodeRemoved)

    def refusal(self, change: Deferred[Any]) -> str:
        return str(self.cluster.error(change, MembershipRefused).reason)

    def test_voter_for_which_nobody_waits_is_added_and_then_promoted(self) -> None:
        added = self.leader.add_member(3, self.cluster.make(3).peer_address, wait=False)
        self.assertEqual(self.cluster.result(added).learner_ids, {2, 3})
        self.cluster.until(lambda: self.leader.voter_ids == {1, 3})

    def test_learner_is_refused_as_a_voter_for_which_nobody_waits(self) -> None:
        """The call would succeed, although nothing would ever promote the learner."""
        self.assertEqual(self.refusal(self.leader.add_member(2, self.learner.peer_address, wait=False)), "duplicate")

    def test_repeated_addition_is_refused_with_other_addresses(self) -> None:
        self.assertEqual(self.refusal(self.leader.add_learner(2, "elsewhere:7000")), "duplicate")
        self.assertEqual(self.refusal(self.leader.add_learner(2, "node2:7000", "elsewhere:8000")), "duplicate")
        self.cluster.result(self.leader.add_learner(2, "node2:7000", self.learner.client_address))

    def test_repeated_addition_is_refused_if_the_node_has_lost_its_data(self) -> None:
        self.cluster.crash(2)
        del self.cluster.logs[2]
        empty = self.cluster.make(2)
        self.assertEqual(self.refusal(self.leader.add_learner(2, empty.peer_address, blocking=False)), "wrong_node")

    def test_node_with_the_name_of_a_running_member_is_refused(self) -> None:
        self.cluster.run(4.0, step=0.1)  # long enough for a silent member to lose its name
        for node_id, name in ((3, "node-1"), (4, "node-2")):
            self.cluster.names[node_id] = name
            adding = self.leader.add_learner(node_id, self.cluster.make(node_id).peer_address)
            self.assertEqual(self.refusal(adding), "duplicate")

    def test_name_of_a_silent_member_passes_to_a_new_one(self) -> None:
        self.cluster.crash(2)
        self.cluster.run(4.0, step=0.1)
        self.cluster.names[3] = "node-2"
        membership = self.cluster.result(self.leader.add_learner(3, self.cluster.make(3).peer_address))
        self.assertEqual(member_in(membership, 3).name, "node-2")

    def test_promotion_fails_at_a_short_timeout(self) -> None:
        self.cluster.crash(2)
        self.cluster.run(1.0, step=0.1)
        promotion = self.leader.promote_member(2, timeout=0.1)
        self.cluster.run(0.5, step=0.1)
        self.assertEqual(self.failureResultOf(promotion, MembershipRefused).value.reason, "not_caught_up")

    def test_default_timeout_of_a_promotion_allows_for_sending_the_snapshot(self) -> None:
        """It exceeds ``proposal_timeout`` and ``snapshot_timeout`` together, which are 70 seconds."""
        self.cluster.result(self.leader.snapshot())
        self.patch(_admin, "_CATCH_UP_BYTES_PER_SECOND", self.leader.metrics().snapshot_bytes // 30)
        self.cluster.crash(2)
        self.cluster.run(1.0, step=0.1)

        promotion = self.leader.promote_member(2)
        self.cluster.run(80.0, step=2.0)
        self.assertNoResult(promotion)
        self.cluster.make(2)
        self.assertEqual(self.cluster.result(promotion).voter_ids, {1, 2})

    def test_waiting_promotion_ends_with_an_unknown_outcome_when_leadership_is_lost(self) -> None:
        self.cluster.result(self.leader.add_member(3, self.cluster.make(3).peer_address))
        self.cluster.crash(2)
        self.cluster.run(1.0, step=0.1)
        promotion = self.leader.promote_member(2)
        self.cluster.result(self.leader.transfer_leadership(3))
        self.cluster.error(promotion, OutcomeUnknown, seconds=1.0)

    def test_removal_that_is_only_meant_for_a_learner_refuses_a_voter(self) -> None:
        internals = NodeInternals(self.leader)
        self.assertEqual(self.refusal(internals.remove_learner(1, timeout=10)), "invalid")
        self.assertEqual(self.cluster.result(internals.remove_learner(2, timeout=10)).learner_ids, set())
