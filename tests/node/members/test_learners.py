"""A learner's promotion amid other changes, its removal, and its shutdown."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster
from zlayer_consensus.errors import NodeRemoved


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
