"""Tests for ``watch``, and for ``wait_until`` with a query."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, succeed

import zlayer_consensus as zc
from tests.kits.applications.queue_machine import DURING_EVALUATION
from tests.kits.simulated_nodes.applications import ApplicationTestCase
from zlayer_consensus._calls.read_sets import ANY_WRITE, LiveResult, ReadSet


class WaitingCases(ApplicationTestCase):
    application: Any
    calls: Any
    """Makes the calls of the queue."""

    def runs_at(self, node: zc.ConsensusNode) -> int:
        """Return how often a node has run the query for matching jobs."""
        raise NotImplementedError

    def setUp(self) -> None:
        self.addCleanup(DURING_EVALUATION.clear)
        self.leader = self.start(self.application, 1, 2, 3)
        self.follower = self.cluster.followers()[0]

    def evaluations(self) -> int:
        return self.runs_at(self.follower)

    def wait(self, evaluate: Callable[[ReadSet], Deferred[bytes]]) -> Deferred[bytes]:
        waiting: Deferred[LiveResult] = self.follower._runtime.running().live.wait("key", "any", evaluate, b"")
        return waiting.addCallback(lambda result: result.data)

    def test_equal_queries_share_an_evaluation_and_each_caller_gets_its_own_copy(self) -> None:
        waits = [self.follower.wait_until(self.calls.matching(prefix)) for prefix in ["a"] * 100 + ["b"]]
        self.cluster.run(1)
        self.assertEqual((self.evaluations(), self.follower.metrics().waiting_queries), (2, len(waits)))
        self.propose(self.calls.put(["a1"]))
        results = [self.cluster.result(each) for each in waits[:100]]
        self.assertEqual((results, len(set(map(id, results)))), ([["a1"]] * 100, 100))
        self.cluster.run(1)
        self.assertNoResult(waits[100])
        # Each of the two different queries has been evaluated once more.
        self.assertEqual((self.evaluations(), self.follower.metrics().waiting_queries), (4, 1))
        waits[100].cancel()
        self.failureResultOf(waits[100], CancelledError)
        self.assertEqual(self.follower.metrics().waiting_queries, 0)

    def test_nothing_is_evaluated_again_while_the_state_is_unchanged(self) -> None:
        for _ in range(3):
            self.cluster.error(self.follower.wait_until(self.calls.matching(), timeout=2), zc.DeadlineExceeded)
            self.cluster.result(self.leader.check_writes())
        self.assertEqual(self.evaluations(), 1)

    @pytest.mark.slow
    def test_member_that_is_cut_off_does_not_return_what_has_been_undone_before_the_call(self) -> None:
        self.propose(self.calls.put(["old"]))
        self.cluster.settle()
        self.cluster.isolate(self.follower)
        self.propose(self.calls.put([]))
        waiting = self.follower.wait_until(self.calls.matching())
        self.cluster.run(60)
        self.cluster.network.heal()
        self.cluster.run(5)
        self.assertNoResult(waiting)
        self.propose(self.calls.put(["new"]))
        self.assertEqual(self.cluster.result(waiting), ["new"])

    def test_refusal_bug_and_stop_end_the_wait(self) -> None:
        for jobs, error in ((["closed"], zc.DomainError), ([""], zc.CallFailed)):
            self.propose(self.calls.put([]))
            waiting = self.follower.wait_until(self.calls.matching())
            self.propose(self.calls.put(jobs))
            self.cluster.error(waiting, error)
        self.propose(self.calls.put([]))
        waiting = self.follower.wait_until(self.calls.matching())
        self.cluster.run(1)
        self.cluster.stop(self.follower.node_id)
        self.failureResultOf(waiting, zc.NodeStopped)

    @pytest.mark.slow
    def test_evaluations_that_change_nothing_take_a_tenth_of_the_time_under_constant_writes(self) -> None:
        def take_time() -> None:
            self.cluster.clock.rightNow += 0.01

        DURING_EVALUATION.append(take_time)
        waits = [self.follower.wait_until(self.calls.matching(str(number))) for number in range(20)]
        self.cluster.run(1)
        self.propose(self.calls.put(["first"]))
        self.cluster.until(lambda: self.evaluations() == 40)
        started = self.cluster.clock.seconds()
        while self.cluster.clock.seconds() < started + 5:
            self.propose(self.calls.put([f"at {self.cluster.clock.seconds()}"]))
        # A tenth of 5 s is enough for 50 evaluations. The 40 before were two for each query.
        self.assertIn(self.evaluations() - 40, range(40, 53))
        self.propose(self.calls.put([str(number) for number in range(20)]))
        for each in waits:
            self.cluster.result(each)

    def test_evaluation_that_times_out_is_repeated_and_its_callers_go_on_waiting(self) -> None:
        outcomes: list[Deferred[bytes]] = [succeed(b"true"), fail(zc.DeadlineExceeded("query", 5))]
        self.assertEqual(self.cluster.result(self.wait(lambda _: outcomes.pop())), b"true")
        self.assertIn("a live query", "".join(self.lines))

    def test_queries_that_have_timed_out_before_their_first_result_run_one_at_a_time(self) -> None:
        running: list[Deferred[bytes]] = []

        def evaluate(_reads: ReadSet) -> Deferred[bytes]:
            running.append(Deferred())
            return running[-1]

        for key in range(4):
            _ = self.follower._runtime.running().live.wait(key, "endless", evaluate, b"").addErrback(lambda _: None)
        self.cluster.run(0.1)
        for _ in range(4):
            running.pop().errback(zc.DeadlineExceeded("query", 5))
        self.cluster.run(2)
        self.assertEqual(len(running), 1)  # a database has only four threads for all queries

    def test_slow_evaluation_delays_no_other_query(self) -> None:
        slow: Deferred[bytes] = Deferred()
        _ = self.wait(lambda _: slow).addErrback(lambda _: None)
        self.propose(self.calls.put(["job"]))
        self.cluster.result(self.follower.wait_until(self.calls.matching()), 0.1)

    def test_evaluation_is_cancelled_when_its_last_caller_has_left(self) -> None:
        evaluation: Deferred[bytes] = Deferred()
        waiting = self.wait(lambda _: evaluation)
        self.cluster.run(0.1)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.assertTrue(evaluation.called)

    @pytest.mark.slow
    def test_evaluation_in_a_thread_does_not_serve_a_caller_that_has_come_after_a_write_since_its_start(self) -> None:
        evaluations: list[Deferred[bytes]] = []

        def evaluate(reads: ReadSet) -> Deferred[bytes]:
            reads.add(ANY_WRITE)
            evaluations.append(Deferred())
            return evaluations[-1]

        early = self.wait(evaluate)
        self.cluster.run(0.1)
        self.propose(self.calls.put(["job"]))
        self.cluster.settle()
        late = self.wait(evaluate)
        for result in (b"old", b"new"):
            evaluations[-1].callback(result)
            self.cluster.run(30)
        self.assertEqual((self.successResultOf(early), self.successResultOf(late)), (b"old", b"new"))
