"""A node counts a call by what its caller gets: a result that cannot be sent is a failure, and a check can refuse."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Any

from twisted.internet.defer import succeed

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.simulated_nodes.applications import ApplicationTestCase
from tests.kits.simulated_nodes.node_cluster import log_lines, problems_of
from zlayer_consensus.errors import CommandRefused, ConversionError, QuotaExceeded, ResultUnavailable

RESULTS: dict[str, Any] = {"good": [1], "wrong": "text", "large": [0] * 70_000}


@dataclass(frozen=True)
class Write(zc.Command[list[int]]):
    result: str


@dataclass(frozen=True)
class Read(zc.Query[list[int]]):
    result: str
    is_deferred: bool = False


def query(_state: object, read: Read) -> Any:
    result = RESULTS[read.result]
    return succeed(result) if read.is_deferred else result


def check_command(_state: object, write: Write, _quota_bytes: int) -> None:
    if write.result == "closed":
        raise zc.DomainError("closed")
    if write.result == "full":
        raise QuotaExceeded(2, 1)


APPLICATION = function_application(
    [],
    lambda _state, write: RESULTS[write.result],
    types=zc.declare_raft_types(Write),
    query=query,
    check_command=check_command,
)


class CountTests(ApplicationTestCase):
    def setUp(self) -> None:
        self.leader = self.start(APPLICATION, 1, 2, 3)
        self.follower = self.cluster.followers()[0]
        self.lines = log_lines(self)

    def assert_reported(self, node: zc.ConsensusNode, method: str, failed: int, exception: str) -> None:
        counts = node.metrics().methods[method]
        self.assertEqual((counts.calls, counts.failed, counts.exception), (failed, failed, exception))
        self.assertEqual(list(problems_of(node, "calls_fail")), [method])
        [line] = [each for each in self.lines if "cannot be sent:" in each]
        self.assertIn(f"At node {node.node_id}, the result of a call of {method}", line)
        self.assertIn("expected list, got str", line)

    def test_query_whose_result_cannot_be_sent_fails_in_the_figures_and_is_logged_once(self) -> None:
        for read in (Read("wrong"), Read("large"), Read("wrong", is_deferred=True)):
            self.cluster.error(self.follower.query(read), ConversionError)
        self.assert_reported(self.follower, "Read", 3, "ConversionError")

    def test_live_query_whose_result_cannot_be_sent_fails_in_the_figures(self) -> None:
        self.cluster.error(self.follower.wait_until(Read("wrong")), ConversionError)
        self.assert_reported(self.follower, "Read", 1, "ConversionError")

    def test_command_whose_result_cannot_be_sent_fails_at_the_leader_with_or_without_a_session(self) -> None:
        for node in (self.leader, self.follower):
            for retry in (True, False):
                self.cluster.error(node.propose(Write("wrong"), retry=retry), ResultUnavailable)
        self.assert_reported(self.leader, "Write", 4, "ResultUnavailable")

    def test_repetition_of_such_a_command_is_not_counted_again(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        for _ in range(2):
            self.cluster.error(self.leader.propose(Write("wrong"), session=session, sequence=1), ResultUnavailable)
        self.assert_reported(self.leader, "Write", 1, "ResultUnavailable")

    def test_results_that_are_sent_are_no_failures(self) -> None:
        self.cluster.result(self.leader.propose(Write("good")))
        self.cluster.result(self.leader.query(Read("good")))
        self.assertEqual([each.failed for each in self.leader.metrics().methods.values()], [0, 0])

    def test_leader_counts_each_refusal_of_check_command_once(self) -> None:
        for node in (self.leader, self.follower):
            self.cluster.error(node.propose(Write("closed")), CommandRefused)
            self.cluster.error(node.propose(Write("full")), QuotaExceeded)

        counts = self.leader.metrics().methods["Write"]
        self.assertEqual((counts.calls, counts.refused, counts.failed), (0, 4, 0))
        self.assertEqual(self.follower.metrics().methods, {})
