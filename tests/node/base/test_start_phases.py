"""A node that takes long to start says what it is doing."""

from __future__ import annotations

from collections.abc import AsyncIterator

from twisted.internet.task import deferLater
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import ChunkedMachine, NodeCluster, log_lines, parts
from zlayer_consensus.storage import MemStateMachine


class StartPhaseTests(SynchronousTestCase):
    def restart(self, seconds: float) -> tuple[str, list[str]]:
        """Restart a node whose snapshot takes that long to load; return its status meanwhile, and the logged phases."""
        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine(ChunkedMachine())
        node = cluster.bootstrap(1)
        cluster.result(node.propose(["set", "a", 1]))
        store = parts(node).store
        cluster.result(node.shutdown())
        cluster.crash(1)
        reasons = []

        class SlowMachine(ChunkedMachine):
            async def restore(self, chunks: AsyncIterator[bytes]) -> None:
                await deferLater(cluster.clock, seconds)
                reasons.append(cluster.nodes[1].metrics().not_ready)
                await super().restore(chunks)

        lines = log_lines(self)
        cluster.make(1, machine=store.reopened(SlowMachine()))
        cluster.run(10, step=0.1)
        [reason] = reasons
        return reason, [line for line in lines if "still starting" in line]

    def test_long_start_shows_its_phase_in_the_status_and_in_the_log(self) -> None:
        reason, lines = self.restart(7)
        self.assertRegex(reason, r"^the node is starting: it is loading its snapshot of entry \d+$")
        self.assertEqual(len(lines), 2)
        self.assertIn("info node 1 is still starting: it is loading its snapshot", lines[0])

    def test_quick_start_logs_no_phase(self) -> None:
        _, lines = self.restart(0.5)
        self.assertEqual(lines, [])
