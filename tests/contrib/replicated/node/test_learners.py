"""A learner never leads, so it cannot wait for its release to be recorded."""

from __future__ import annotations

from typing import Any

import pytest

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.deploys import BALANCE, Account, Database, DeployTestCase, release_of
from zlayer_consensus.contrib import replicated
from zlayer_consensus.errors import MemberUnfit


class Notes:
    @replicated.command
    def note(self) -> None:
        pass


class FieldsLearnerTests(DeployTestCase):
    def learner(self, *traits: Any) -> zc.ConsensusNode:
        node = self.install(4, *traits)
        self.cluster.result(self.cluster.leader().add_learner(4, node.peer_address))
        self.cluster.run(2)
        return node

    @pytest.mark.slow
    def test_learner_that_differs_only_in_its_source_is_ready_and_answers(self) -> None:
        node = self.learner("settings")
        self.assertEqual(node.metrics().not_ready, "")
        waiting = node.wait_until(Account.balance(heirs=15))
        self.propose(Account.deposit(5))
        self.assertEqual(self.cluster.result(waiting), 1)
        self.assertEqual(self.cluster.result(self.client_query(node, {"balance": {}})), 15)

    @pytest.mark.slow
    def test_such_a_learner_goes_on_while_the_voters_get_other_declarations(self) -> None:
        node = self.learner("settings")
        for balance, traits in ((BALANCE + 1, [Notes]), (BALANCE + 2, ["cents"])):
            self.propose(Account.deposit(1), self.deploy(2, *traits))
            self.assertEqual((self.query(Account.balance(), node), node.metrics().not_ready), (balance, ""))

    @pytest.mark.slow
    def test_old_bug_that_only_a_learner_has_met_does_not_fail_the_release_to_which_it_forwards(self) -> None:
        node, queries = self.learner(), [Account.balance(each % 3) for each in range(60)]
        self.failures([node.query(each) for each in queries])
        new = self.deploy(2, "cents")
        self.assertEqual(self.failures([node.query(each) for each in queries]), len(queries) // 3)
        self.cluster.run(0.3)
        self.assertEqual(release_of(new).failure, "")

    @pytest.mark.slow
    def test_failures_of_an_untried_release_at_a_learner_do_not_excuse_it(self) -> None:
        node = self.learner("bug")
        self.assertEqual(self.failures([node.query(Account.balance()) for _ in range(5)]), 5)
        new = self.deploy(2, "bug")
        self.failures([new.query(Account.balance()) for _ in range(5)])
        self.cluster.until(lambda: bool(release_of(new).failure), 1)

    @pytest.mark.slow
    def test_live_query_ends_when_a_rollback_has_written_to_the_former_field(self) -> None:
        self.deploy(2, "cents")
        waiting = self.learner("cents").wait_until(Account.balance(heirs=15))
        self.deploy(2)
        self.propose(Account.pad(0))
        self.cluster.run(0.5)
        self.propose(Account.deposit(5))
        self.cluster.error(waiting, MemberUnfit)

    def test_such_a_learner_has_a_probation_when_it_becomes_a_voter(self) -> None:
        node = self.learner("settings")
        self.cluster.result(self.cluster.leader().add_voter(4, node.peer_address))
        self.cluster.until(lambda: release_of(node).probation_seconds is not None)

    @pytest.mark.slow
    def test_learner_whose_own_release_has_failed_is_not_ready_and_does_not_run_it(self) -> None:
        self.deploy_a_bug(2)
        node = self.learner("bug")
        self.assertEqual(node.metrics().not_ready, "its release has failed")
        self.assertEqual(self.cluster.result(node.query(Account.balance())), BALANCE)


class DatabaseLearnerTests(FieldsLearnerTests):
    base = Database
