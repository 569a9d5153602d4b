"""A node names the function of the application that has blocked its event loop."""

from __future__ import annotations

from typing import Any

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, problems_of
from zlayer_consensus.storage import MemStateMachine


class SlowFunctionTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self, _loop_probe_interval_ms=100)
        self.cluster.make_machine = lambda: MemStateMachine({}, lambda _state, seconds: self.block(seconds))
        self.node = self.cluster.bootstrap(1)

    def block(self, seconds: float) -> None:
        """Let time pass without running any timer."""
        self.cluster.clock.rightNow += seconds

    def test_slow_apply_is_reported_as_a_problem_that_clears_after_about_a_minute(self) -> None:
        """The problem names the slow entry, and no general stall of the event loop is reported next to it."""
        self.cluster.result(self.node.propose(3))
        self.cluster.run(1.0)
        [problem] = self.node.metrics().problems
        self.assertRegex(problem.text, r"was blocked for 3.0 s by apply, at entry \d+, a command of type int")
        self.cluster.run(70.0)
        self.assertEqual(self.node.metrics().problems, ())

    def test_slow_read_is_reported_with_source_location_and_copy_time(self) -> None:
        block = self.block

        class Large:
            def __deepcopy__(self, _memo: Any) -> None:
                block(2)

        def export(_state: Any) -> Large:
            block(1)
            return Large()

        self.cluster.result(self.node.read_state(export))
        [text] = problems_of(self.node, "slow_function").values()
        self.assertRegex(text, r"3.0 s by the read function .*export \(test_slow_functions.py:\d+\), of which 2.0 s")

    def test_quick_functions_are_not_reported(self) -> None:
        self.cluster.result(self.node.propose(0.5))
        self.cluster.result(self.node.read_state(lambda _state: self.block(0.5)))
        self.assertEqual(problems_of(self.node, "slow_function"), {})
