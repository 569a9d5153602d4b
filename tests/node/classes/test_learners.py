"""A learner never leads, so it cannot wait for its release to be recorded."""

from __future__ import annotations

from typing import Any

import zlayer_consensus as zc
from tests.kits.simulated_nodes.deploys import Account, Database, DeployTestCase, release_of


class FieldsLearnerTests(DeployTestCase):
    def learner(self, *traits: Any) -> zc.ConsensusNode:
        node = self.install(4, *traits)
        self.cluster.result(self.cluster.leader().add_learner(4, node.peer_address))
        self.cluster.run(2)
        return node

    def test_learner_that_differs_only_in_its_source_is_ready_and_answers(self) -> None:
        node = self.learner("settings")
        self.assertEqual(node.metrics().not_ready, "")
        waiting = node.wait_until(Account.balance(heirs=15))
        self.propose(Account.deposit(5))
        self.assertEqual(self.cluster.result(waiting), 1)
        self.assertEqual(self.cluster.result(self.client_query(node, {"balance": {}})), 15)

    def test_such_a_learner_has_a_probation_when_it_becomes_a_voter(self) -> None:
        node = self.learner("settings")
        self.cluster.result(self.cluster.leader().add_voter(4, node.peer_address))
        self.cluster.until(lambda: release_of(node).probation_seconds is not None)

    def test_learner_whose_own_release_has_failed_is_not_ready_and_does_not_run_it(self) -> None:
        self.deploy_a_bug(2)
        node = self.learner("bug")
        self.assertEqual(node.metrics().not_ready, "its release has failed")
        self.assertEqual(self.cluster.result(node.query(Account.balance())), 10)


class DatabaseLearnerTests(FieldsLearnerTests):
    base = Database
