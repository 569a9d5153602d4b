"""An exception in periodic work neither ends it in silence, nor stays hidden."""

from __future__ import annotations

from typing import Any

from zlayer_consensus.errors import InvariantBroken, NodeStopped

from ..kits.node_cluster import NodeTestCase, failing_tasks, log_lines, parts


def defect(*_: object) -> Any:
    raise KeyError("defect")


class BackgroundTests(NodeTestCase):
    def test_repeated_task_survives_exceptions(self) -> None:
        """It is logged once, and the other members hear of it, for the web page."""
        lines, node = log_lines(self), self.follower
        outcomes: list[Any] = [defect, defect, lambda: "the file is empty", lambda: None]
        call = node.repeat("counting", lambda: outcomes.pop(0)(), 1.0)
        self.cluster.run(2.5)
        self.assertEqual(failing_tasks(node), {"counting": "KeyError: 'defect'"})
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        self.cluster.run(1.0)
        status, _ = self.cluster.result(self.cluster.leader().ask_status(node.node_id))
        self.assertEqual([each.text for each in status.problems], ["fails at counting: the file is empty"])
        self.assertTrue(node.metrics().ready)
        self.cluster.until(lambda: not outcomes)
        call.stop()
        self.assertEqual(failing_tasks(node), {})
        self.assertIn(f"info node {node.node_id} succeeds at counting again", lines)

    def test_repeated_task_ends_with_the_node(self) -> None:
        node = self.follower
        node.repeat("counting", defect, 1.0)
        self.cluster.result(node.shutdown())
        self.cluster.run(3.0)
        self.assertRaises(NodeStopped, node.repeat, "counting", defect, 1.0)

    def test_coroutine_is_begun_again(self) -> None:
        node = self.follower
        broken = self.patch(parts(node).self_check, "_check", defect)
        parts(node).self_check.start()
        self.cluster.until(lambda: "checking its address" in failing_tasks(node))
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        broken.restore()
        self.cluster.until(lambda: not failing_tasks(node))

    def test_timer_of_a_part_stops_the_node(self) -> None:
        """Without its timer, the node would run on, and never be ready again."""
        node = self.follower
        self.patch(parts(node).event_log, "check_quorum", defect)
        self.assertIsInstance(self.cluster.result(node.when_stopped()), InvariantBroken)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)

    def test_check_of_the_disk_stops_the_node(self) -> None:
        """Without it, the node would not notice a full disk."""
        node = self.follower
        self.patch(parts(node).space, "_is_short", defect)
        self.assertIsInstance(self.cluster.result(node.when_stopped()), KeyError)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
