"""A cluster with the default settings, whose members tests make differ."""

from __future__ import annotations

from typing import Any

from tests.kits.applications.totals import GOOD, Add
from tests.kits.simulated_nodes.node_cluster import log_lines
from tests.node._helpers import UpgradeTestCase
from zlayer_consensus import Application, ConsensusConfig, ConsensusNode

DEFAULTS = ConsensusConfig()


class DifferingTestCase(UpgradeTestCase):
    def install(self, application: Application) -> None:
        super().install(application)
        self.cluster.application = application

    def start(self, *ids: int, application: Application = GOOD) -> None:
        """Start a cluster in which node 1 leads, with a total of 1."""
        self.lines = log_lines(self)
        self.install(application)
        self.nodes = self.cluster.nodes
        self.cluster.step = 0.02
        self.cluster.result(self.cluster.bootstrap(*ids).transfer_leadership(1))
        self.compare()

    def add(self, amount: int = 1, at: int = 0) -> int:
        node = self.nodes[at] if at else self.cluster.leader()
        total: int = self.cluster.result(node.propose(Add(amount)))
        return total

    def compare(self) -> None:
        """Change the state, and let the members compare it."""
        self.add()
        self.run_for(DEFAULTS.digest_interval + 3)

    def run_for(self, seconds: float) -> None:
        self.cluster.run(seconds, step=0.05)

    def corrupt(self, node_id: int, amount: int = 100) -> None:
        self.nodes[node_id].machine.state.total += amount

    def crash_and_start(self, node_id: int, application: Application, **settings: Any) -> ConsensusNode:
        """Restart a node without a snapshot at its shutdown, and without waiting for a leader."""
        if node_id in self.nodes:
            self.cluster.crash(node_id)
        return self._restart(node_id, application, **settings)

    def leader_id(self) -> int:
        return self.cluster.leader().node_id

    def aside(self) -> list[int]:
        return sorted(node_id for node_id, node in self.nodes.items() if node.metrics().stands_aside)

    def logged(self, text: str) -> list[str]:
        return [line for line in self.lines if text in line]
