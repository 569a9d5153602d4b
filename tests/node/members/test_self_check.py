"""A node checks that it is reachable at its advertised address, and logs it if not."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, log_lines
from zlayer_consensus.storage import MemLogStore


class OwnAddressTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.logged = log_lines(self)
        self.cluster = NodeCluster(self)
        self.checks: list[float] = []
        self.cluster.network.watch = self._watch

    @property
    def lines(self) -> list[str]:
        """The log messages about the nodes' own addresses."""
        return [line.partition(" ")[2] for line in self.logged if " itself at " in line]

    def _watch(self, what: str, source: str, target: str, _message: Any) -> None:
        if what == "request" and source == target:
            self.checks.append(self.cluster.clock.seconds())

    @pytest.mark.slow
    def test_successful_check_of_own_address_is_not_repeated(self) -> None:
        self.cluster.bootstrap(1, 2, 3)
        self.cluster.run(120.0, step=0.1)
        self.assertEqual((len(self.checks), self.lines), (3, []))

    @pytest.mark.slow
    def test_unreachable_own_address_is_logged_once_and_retried(self) -> None:
        """The retries are rate limited, and the recovery is logged."""
        node = self.cluster.make(1)
        self.cluster.network.detach(node.peer_address)
        self.cluster.run(600.0, step=0.1)
        (line,) = self.lines
        self.assertIn("node 1 cannot reach itself at node1:7000, its advertised address", line)
        self.assertIn("the connection was refused", line)
        self.assertIn("IPv4 or IPv6", line)
        # The pause between the checks grows from a second to a minute, and ten minutes have passed.
        self.assertTrue(5 <= len(self.checks) <= 16, self.checks)
        self.cluster.network.attach(node.peer_address, node)
        self.cluster.run(61.0, step=0.1)  # longer than the longest pause
        self.assertEqual(self.lines[1:], ["node 1 reaches itself at node1:7000 now"])
        calls = len(self.checks)
        self.cluster.run(200.0, step=0.1)
        self.assertEqual(len(self.checks), calls)

    def test_node_logs_that_another_node_responds_at_its_address(self) -> None:
        """The host name may resolve to another machine, or the port may belong to another node."""
        one, two = self.cluster.make(1), self.cluster.make(2)
        self.cluster.network.attach(one.peer_address, two)
        self.cluster.run(5.0)
        (line,) = self.lines
        self.assertIn("node 2 responds at node1:7000, not node 1", line)

    def test_node_logs_that_its_address_leads_to_same_id_with_another_data_directory(self) -> None:
        one = self.cluster.make(1)
        self.cluster.dead.append(one)
        twin = self.cluster.make(1, log=MemLogStore(1, random_bytes=lambda size: b"t" * size))
        self.cluster.run(5.0)
        self.assertTrue(twin.metrics().incarnation.startswith(b"t".hex()))
        (line,) = self.lines
        self.assertIn("a node 1 with another data directory responds at node1:7000", line)

    def test_cluster_commits_writes_even_if_nodes_cannot_reach_their_own_addresses(self) -> None:
        """Some networks do not let a machine connect to its own public address."""
        for node_id in (1, 2, 3):
            self.cluster.network.cut(self.cluster.address(node_id), self.cluster.address(node_id))
        leader = self.cluster.bootstrap(1, 2, 3)
        self.cluster.run(30.0)
        self.assertEqual(len(self.lines), 3)
        self.assertIn("If the other members reach the node there, all is well", self.lines[0])
        self.cluster.result(leader.propose(["set", "a", 1]))
