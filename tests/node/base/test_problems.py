"""The registry of a node's problems, and the checks that fill it."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import pytest
from msgspec.structs import replace
from twisted.logger import LogLevel
from twisted.python.failure import Failure

from tests.kits.simulated_nodes.node_cluster import NodeTestCase, log_lines
from zlayer_consensus.errors import ExitCode
from zlayer_consensus.node._base._problems import DetectedProblem, ProblemKind
from zlayer_consensus.status import LoopStatus, PeerStatus, Problem, Status

LEAK = ProblemKind("leak", ExitCode.DISK_FAILED, LogLevel.error, "It gets wet.", "call a plumber")
DRIP = ProblemKind("drip", ExitCode.HARMLESS, LogLevel.warn, "", "wait", delay=10.0, ended="is dry at {subject}")


class ProblemRegistryTests(NodeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster.run(5.0)
        self.lines = log_lines(self)
        self.found: list[DetectedProblem] = []
        self.leader.serving.add_check(self.check)
        self.node = f"node {self.leader.node_id}"

    def check(self, _status: Status) -> Iterator[DetectedProblem]:
        yield from self.found

    @pytest.mark.slow
    def test_healthy_cluster_has_no_problems(self) -> None:
        self.cluster.run(70.0, step=0.05)
        self.assertEqual([node.metrics().problems for node in self.cluster.nodes.values()], [()] * 3)
        self.assertEqual([line for line in self.lines if not line.startswith("debug")], [])

    def test_problem_is_in_the_status_and_logged_when_it_begins_and_ends(self) -> None:
        self.found.append(DetectedProblem(LEAK, "has a\nleak"))
        expected = Problem("leak", "error", "has a leak", "It gets wet.", "call a plumber", "", 6)
        self.assertEqual(self.leader.metrics().problems, (expected,))
        self.cluster.run(3.0)
        self.found.clear()
        self.assertEqual(self.leader.metrics().problems, ())
        self.cluster.run(3.0)
        self.assertEqual(
            self.lines,
            [
                f"error {self.node} has a leak. It gets wet. What to do: call a plumber",
                f"info {self.node} no longer reports that it has a leak",
            ],
        )

    def test_problem_is_logged_only_if_it_outlasts_its_delay(self) -> None:
        lines = [f"warn {self.node} drips. What to do: wait", f"info {self.node} is dry at the tap"]
        for seconds, expected in ((5.0, []), (15.0, lines)):
            self.found.append(DetectedProblem(DRIP, "drips", "the tap"))
            self.assertEqual([each.severity for each in self.leader.metrics().problems], ["warning"])
            self.cluster.run(seconds)
            self.found.clear()
            self.cluster.run(2.0)
            self.assertEqual(self.lines, expected)

    @pytest.mark.slow
    def test_first_exception_is_logged_even_if_task_already_has_a_problem(self) -> None:
        tasks = self.leader._lifecycle.background_tasks
        tasks.report("counting", "the file is empty")
        for _ in range(2):
            tasks.failed("counting", Failure(KeyError("defect")))
        self.cluster.run(70.0, step=0.05)
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 1)
        self.assertEqual([line.split()[0] for line in self.lines], ["error", "critical", "error"])

    @pytest.mark.slow
    def test_lasting_error_is_logged_every_ten_minutes_and_lasting_warning_less_often(self) -> None:
        self.found += [DetectedProblem(LEAK, "has a leak"), DetectedProblem(DRIP, "drips")]
        for _ in range(2):
            self.lines.clear()
            for _ in range(60):
                self.cluster.clock.advance(60.0)
                self.cluster.run(0.1)
        # These are the lines of the second hour.
        self.assertEqual(sum("has a leak" in line for line in self.lines), 60 // 10)
        self.assertEqual(sum("drips" in line for line in self.lines), 1)


class CheckTests(NodeTestCase):
    """The leader's checks are given a status with one field changed."""

    def kinds(self, **fields: Any) -> list[str]:
        self.cluster.until(lambda: self.leader.metrics().ready)
        found = self.leader._lifecycle.problems.find(replace(self.leader.metrics(), **fields))
        return [each.kind.name for each in found]

    def test_disk_low_is_reported_below_twice_the_needed_space(self) -> None:
        self.assertEqual(self.kinds(free_bytes=200, needed_bytes=100), [])
        self.assertEqual(self.kinds(free_bytes=199, needed_bytes=100), ["disk_low"])

    def test_unready_node_with_full_disk_reports_disk_full_instead_of_not_ready(self) -> None:
        self.assertEqual(self.kinds(ready=False, not_ready="it lags"), ["not_ready"])
        self.assertEqual(self.kinds(ready=False, not_ready="it lags", full=True, free_bytes=0), ["disk_full"])

    def test_loop_stall_is_reported_only_if_longer_than_an_election_timeout(self) -> None:
        # The shortest election timeout is 1.5 s.
        self.assertEqual(self.kinds(loop=LoopStatus(interval=0.02, longest=9.0, longest_recent=1.4, stalls=1)), [])
        self.assertEqual(
            self.kinds(loop=LoopStatus(interval=0.02, longest=9.0, longest_recent=1.6, stalls=1)), ["stalled"]
        )

    def test_lagging_peer_is_reported_only_if_it_responds(self) -> None:
        for lag, contact, expected in ((5000, 0.1, ["peer_lags"]), (5000, 60.0, []), (5000, None, []), (9, 0.1, [])):
            self.assertEqual(self.kinds(replication={2: PeerStatus(1, 2, "replicate", lag, contact)}), expected)

    def test_peer_that_has_lost_entries_is_reported_as_a_problem(self) -> None:
        peer = PeerStatus(1, 2, "probe", 5000, 0.1, alarmed=True)
        self.assertEqual(self.kinds(replication={2: peer}), ["peer_lost_entries"])

    def test_member_that_blocks_an_upgrade_is_reported_as_a_problem(self) -> None:
        self.assertEqual(self.kinds(held_back_by=(2,)), ["upgrade_held_back"])
