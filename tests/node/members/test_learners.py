"""A learner's promotion amid other changes, and its shutdown."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster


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
