"""When the state of a class differs at a member, the ranks of the releases still decide first who leads."""

from __future__ import annotations

import pytest

from tests.kits.simulated_nodes.deploys import Account, DeployTestCase
from tests.kits.simulated_nodes.node_cluster import log_lines, parts
from zlayer_consensus import ConsensusConfig


@pytest.mark.slow
class DifferingLeaderTests(DeployTestCase):
    def corrupt(self, node_id: int) -> None:
        """Give a member another digest, and let the members compare theirs."""
        self.patch(self.nodes[node_id].machine, "state_digest", lambda: b"another")
        self.propose(Account.deposit(1))
        self.cluster.run(ConsensusConfig().digest_interval + 3, step=0.05)

    def test_leader_that_differs_hands_over_to_a_voter_with_the_same_release(self) -> None:
        self.corrupt(1)
        self.assertEqual(self.cluster.leader().node_id, 2)

    def test_leader_that_differs_stays_until_another_voter_has_its_newer_release(self) -> None:
        self.deploy(1, "newer")
        lines = log_lines(self)
        term = self.nodes[1].metrics().term
        self.corrupt(1)
        self.assertIsNotNone(parts(self.nodes[1]).digests.majority_digest)
        self.assertEqual((self.cluster.leader().node_id, self.nodes[1].metrics().term), (1, term))
        self.assertEqual([line for line in lines if "hand" in line], [])

        self.install(3, "newer")
        self.propose(Account.deposit(1))
        self.cluster.until(lambda: self.nodes[3].is_leader)

    def test_leader_with_an_older_release_prefers_the_better_voter_that_does_not_differ(self) -> None:
        self.corrupt(2)
        releases = parts(self.nodes[1]).processor.release  # type: ignore[attr-defined]  # that of a class
        releases._hand_over_at = self.cluster.clock.seconds() + 8  # so that it has the choice
        for node_id in (2, 3):
            machine = self.install(node_id, "newer").machine
            if node_id == 2:
                self.patch(machine, "state_digest", lambda: b"another")
            self.cluster.run(1)
        self.cluster.until(lambda: self.nodes[2].is_leader or self.nodes[3].is_leader)
        self.assertTrue(self.nodes[3].is_leader)
