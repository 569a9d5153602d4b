"""A member of a class whose state differs stands aside, whatever its release is."""

from __future__ import annotations

import pytest

from tests.contrib.kits.simulated_nodes.deploys import BALANCE, Account, DeployTestCase
from tests.kits.simulated_nodes.live_queries import Follower
from tests.kits.simulated_nodes.node_cluster import log_lines, parts
from zlayer_consensus import ConsensusConfig
from zlayer_consensus.errors import StandsAside


@pytest.mark.slow
class StandingAsideTests(DeployTestCase):
    def corrupt(self, node_id: int) -> None:
        """Give a member another digest, and let the members compare theirs."""
        self.fault = self.patch(self.nodes[node_id].machine, "state_digest", lambda: b"another")
        self.propose(Account.deposit(1))
        self.cluster.run(ConsensusConfig().digest_interval + 3, step=0.05)

    def test_leader_that_differs_hands_over_to_a_voter_with_the_same_release(self) -> None:
        self.corrupt(1)
        self.assertEqual(self.cluster.leader().node_id, 2)

    def test_leader_that_differs_resigns_although_no_other_voter_has_its_newer_release(self) -> None:
        self.deploy(1, "newer")
        self.corrupt(1)
        leader = self.cluster.leader()
        term = leader.metrics().term

        self.propose(Account.deposit(1))
        self.cluster.run(10, step=0.05)
        self.assertEqual((leader.node_id, leader.is_leader, leader.metrics().term), (2, True, term))

    def test_leader_with_an_older_release_hands_over_only_to_a_voter_that_does_not_differ(self) -> None:
        """Node 2 is the first with the newer release, but still differs."""
        self.corrupt(2)
        lines = log_lines(self)
        self.patch(self.install(2, "newer").machine, "state_digest", lambda: b"another")
        self.cluster.run(ConsensusConfig().digest_interval + 3, step=0.05)
        self.assertEqual([line for line in lines if "hands over" in line], [])

        self.install(3, "newer")
        self.cluster.until(lambda: self.nodes[3].is_leader)

    def test_queries_fail_and_commands_are_forwarded(self) -> None:
        self.corrupt(3)
        node = self.nodes[3]
        for stale in (False, True):
            self.failureResultOf(node.query(Account.balance(), stale=stale), StandsAside)
        self.cluster.result(node.propose(Account.deposit(1)))
        self.assertIsNotNone(node.metrics().state_bytes)

    def test_it_stands_aside_after_a_restart_until_a_comparison_agrees(self) -> None:
        self.corrupt(3)
        node = self.install(3)
        self.failureResultOf(node.query(Account.balance(), stale=True), StandsAside)

        self.cluster.result(node.wait.ready())
        self.assertEqual(self.cluster.result(node.query(Account.balance())), BALANCE + 1)

    def test_waits_go_on_until_it_agrees_again(self) -> None:
        node = self.nodes[3]
        watch = Follower(node.watch(Account.balance()))
        self.corrupt(3)
        waiting = node.wait_until(Account.balance())
        self.propose(Account.deposit(1))
        self.cluster.run(1)
        self.assertNoResult(waiting)
        self.assertEqual((watch.results[-1], watch.error), (BALANCE + 1, None))

        self.fault.restore()
        self.assertEqual(self.cluster.result(waiting), BALANCE + 2)
        self.cluster.until(lambda: watch.results[-1] == BALANCE + 2)

    def test_query_that_waits_for_its_thread_fails(self) -> None:
        node = self.nodes[3]
        query = node.query(Account.balance(), stale=True)
        self.assertNoResult(query)
        parts(node).replica._agreement.compared.send(node.metrics().last_applied)
        self.cluster.error(query, StandsAside)
