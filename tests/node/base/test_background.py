"""Exceptions in a node's background tasks are reported, and the task is retried or the node stops."""

from __future__ import annotations

from typing import Any

import pytest

from tests.kits.simulated_nodes.node_cluster import NodeTestCase, failing_tasks, log_lines, parts
from zlayer_consensus.errors import InvariantBroken, NodeStopped


def defect(*_: object) -> Any:
    raise KeyError("defect")


class BackgroundTaskTests(NodeTestCase):
    def test_repeated_task_runs_again_after_raising_an_exception(self) -> None:
        """The exception is logged once, and other members can see the problem in the node's status."""
        lines, node = log_lines(self), self.follower
        outcomes: list[Any] = [defect, defect, lambda: "the file is empty", lambda: None]
        call = node.repeat("counting", lambda: outcomes.pop(0)(), 1.0)
        self.cluster.run(2.5)
        self.assertEqual(failing_tasks(node), {"counting": "KeyError: 'defect'"})
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        self.cluster.run(1.0)
        status, _ = self.cluster.result(self.cluster.leader().serving.ask_status(node.node_id))
        self.assertEqual([each.text for each in status.problems], ["fails at counting: the file is empty"])
        self.assertTrue(node.metrics().ready)
        self.cluster.until(lambda: not outcomes)
        call.stop()
        self.assertEqual(failing_tasks(node), {})
        self.assertIn(f"info node {node.node_id} succeeds at counting again", lines)

    def test_repeated_task_is_cancelled_when_node_stops(self) -> None:
        node = self.follower
        node.repeat("counting", defect, 1.0)
        self.cluster.result(node.shutdown())
        self.cluster.run(3.0)
        self.assertRaises(NodeStopped, node.repeat, "counting", defect, 1.0)

    @pytest.mark.slow
    def test_failed_background_coroutine_is_restarted(self) -> None:
        node = self.follower
        broken = self.patch(parts(node).self_check, "_check", defect)
        parts(node).self_check.start()
        self.cluster.until(lambda: "checking its address" in failing_tasks(node))
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        broken.restore()
        self.cluster.until(lambda: not failing_tasks(node))

    def test_exception_in_internal_timer_stops_node(self) -> None:
        """Without that timer, the node would keep running but never become ready again."""
        node = self.follower
        self.patch(parts(node).event_log, "check_quorum", defect)
        self.assertIsInstance(self.cluster.result(node.when_stopped()), InvariantBroken)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

    def test_exception_in_disk_space_check_stops_node(self) -> None:
        """Without the check, the node would not notice a full disk."""
        node = self.follower
        self.patch(parts(node).space, "_is_short", defect)
        self.assertIsInstance(self.cluster.result(node.when_stopped()), KeyError)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
