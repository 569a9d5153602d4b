"""A node that replays its log for long says how far it has come."""

from __future__ import annotations

import re
from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, apply, log_lines, propose_all
from zlayer_consensus.storage import ApplyContext, MemStateMachine


class ReplayProgressTests(SynchronousTestCase):
    def restart(self, seconds: float) -> list[tuple[int, int]]:
        """Restart a node with 60 commands that take so long each; return the indexes in its lines."""
        cluster = NodeCluster(self)
        node = cluster.bootstrap(1)
        cluster.result(propose_all(node, [["add", "n", 1]] * 60))
        self.last = node.metrics().last.index
        cluster.crash(1)

        def slowly(state: dict[str, Any], command: Any, context: ApplyContext) -> Any:
            cluster.clock.rightNow += seconds
            return apply(state, command, context)

        lines = log_lines(self)
        node = cluster.make(1, machine=MemStateMachine({}, slowly))
        cluster.until(lambda: node.metrics().last_applied >= self.last)
        cluster.run(11, step=0.1)
        found = re.findall(r"node 1 is still replaying its log: it has applied entry (\d+) of (\d+)", "\n".join(lines))
        return [(int(index), int(goal)) for index, goal in found]

    def test_long_replay_logs_its_progress_until_it_is_over(self) -> None:
        (first, goal), (second, _) = self.restart(0.2)
        self.assertLess(first, second)
        self.assertLess(second, goal)
        self.assertEqual(goal, self.last)

    def test_quick_replay_logs_nothing(self) -> None:
        self.assertEqual(self.restart(0.0), [])
