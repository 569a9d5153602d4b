"""Tests for ``wait_until`` with a query."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, succeed

import zlayer_consensus as zc
from tests.kits.classes import ClassTestCase
from tests.kits.examples import example
from zlayer_consensus.testing import Cluster

DURING_EVALUATION: list[Any] = []


@dataclass
class Queue(zc.Replicated):
    jobs: list[str] = field(default_factory=list)

    @zc.command
    def put(self, jobs: list[str], after: float = 0) -> None:
        if after:
            self.timers.set(Queue.put(jobs), after=after)
        else:
            self.jobs = jobs

    @zc.query
    def matching(self, prefix: str = "") -> list[str]:
        for each in DURING_EVALUATION:
            each()
        if "closed" in self.jobs:
            raise zc.DomainError("closed", "the queue is closed")
        return [each for each in self.jobs if each[0] and each.startswith(prefix)]


class WaitingTests(ClassTestCase):
    def setUp(self) -> None:
        self.addCleanup(DURING_EVALUATION.clear)
        self.leader = self.start(Queue, 1, 2, 3)
        self.follower = self.cluster.followers()[0]

    def evaluations(self) -> int:
        return self.follower.metrics().methods["matching"].calls

    def test_equal_queries_share_an_evaluation_and_each_caller_gets_its_own_copy(self) -> None:
        waits = [self.follower.wait_until(Queue.matching(prefix)) for prefix in ["a"] * 100 + ["b"]]
        self.cluster.run(1)
        self.assertEqual((self.evaluations(), self.follower.metrics().waiting_queries), (2, 101))
        self.propose(Queue.put(["a1"]))
        results = [self.cluster.result(each) for each in waits[:100]]
        self.assertEqual((results, len(set(map(id, results)))), ([["a1"]] * 100, 100))
        self.cluster.run(1)
        self.assertNoResult(waits[100])
        self.assertEqual((self.evaluations(), self.follower.metrics().waiting_queries), (4, 1))
        waits[100].cancel()
        self.failureResultOf(waits[100], CancelledError)
        self.assertEqual(self.follower.metrics().waiting_queries, 0)

    def test_nothing_is_evaluated_again_while_the_state_is_unchanged(self) -> None:
        for _ in range(3):
            self.cluster.error(self.follower.wait_until(Queue.matching(), timeout=2), zc.DeadlineExceeded)
            self.cluster.result(self.leader.check_writes())
        self.assertEqual(self.evaluations(), 1)

    def test_member_that_is_cut_off_does_not_return_what_has_been_undone_before_the_call(self) -> None:
        self.propose(Queue.put(["old"]))
        self.cluster.settle()
        self.cluster.isolate(self.follower)
        self.propose(Queue.put([]))
        waiting = self.follower.wait_until(Queue.matching())
        self.cluster.run(60)
        self.cluster.network.heal()
        self.cluster.run(5)
        self.assertNoResult(waiting)
        self.propose(Queue.put(["new"]))
        self.assertEqual(self.cluster.result(waiting), ["new"])

    def test_wait_goes_on_through_a_failover_and_is_ended_by_a_timer(self) -> None:
        waiting = self.follower.wait_until(Queue.matching())
        self.propose(Queue.put(["late"], after=5))
        self.kill(self.leader.node_id)
        self.assertEqual(self.cluster.result(waiting), ["late"])

    def test_refusal_bug_and_stop_end_the_wait(self) -> None:
        for jobs, error in ((["closed"], zc.DomainError), ([""], zc.CallFailed)):
            self.propose(Queue.put([]))
            waiting = self.follower.wait_until(Queue.matching())
            self.propose(Queue.put(jobs))
            self.cluster.error(waiting, error)
        self.propose(Queue.put([]))
        waiting = self.follower.wait_until(Queue.matching())
        self.cluster.run(1)
        self.cluster.stop(self.follower.node_id)
        self.failureResultOf(waiting, zc.NodeStopped)

    def test_evaluations_take_a_tenth_of_the_time_under_constant_writes(self) -> None:
        def take_time() -> None:
            self.cluster.clock.rightNow += 0.01

        DURING_EVALUATION.append(take_time)
        waits = [self.follower.wait_until(Queue.matching(str(number))) for number in range(20)]
        started = self.cluster.clock.seconds()
        while self.cluster.clock.seconds() < started + 5:
            self.propose(Queue.put([f"at {self.cluster.clock.seconds()}"]))
        self.assertIn(self.evaluations(), range(40, 53))
        self.propose(Queue.put([str(number) for number in range(20)]))
        for each in waits:
            self.cluster.result(each)

    def test_evaluation_that_times_out_is_repeated_and_its_callers_go_on_waiting(self) -> None:
        outcomes: list[Deferred[bytes | None]] = [succeed(b"true"), fail(zc.DeadlineExceeded("query", 5))]
        self.assertEqual(self.cluster.result(self.follower._running().waiting.wait("key", outcomes.pop)), b"true")
        self.assertIn("a waiting query", "".join(self.lines))

    def test_slow_evaluation_delays_other_queries_by_a_second_after_its_end(self) -> None:
        slow: Deferred[bytes | None] = Deferred()
        _ = self.follower._running().waiting.wait("key", lambda: slow).addErrback(lambda _: None)
        self.propose(Queue.put(["job"]))
        self.cluster.run(4)
        slow.callback(None)
        self.cluster.result(self.follower.wait_until(Queue.matching()), 1.1)

    def test_evaluation_is_cancelled_when_its_last_caller_has_left(self) -> None:
        waiting = self.follower._running().waiting.wait("key", Deferred)
        self.propose(Queue.put(["job"]))
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.cluster.result(self.follower.wait_until(Queue.matching()), 1.1)

    def test_evaluation_in_a_thread_does_not_serve_a_caller_that_has_come_since_its_start(self) -> None:
        evaluations: list[Deferred[bytes | None]] = []

        def evaluate() -> Deferred[bytes | None]:
            evaluations.append(Deferred())
            return evaluations[-1]

        waiting = self.follower._running().waiting
        early = waiting.wait("key", evaluate)
        self.cluster.run(0.1)
        late = waiting.wait("key", evaluate)
        for result in (b"old", b"new"):
            evaluations[-1].callback(result)
            self.cluster.run(30)
        self.assertEqual((self.successResultOf(early), self.successResultOf(late)), (b"old", b"new"))


def test_cluster_waits_for_a_query_of_a_database_until_its_timeout() -> None:
    jobs = example("jobs").Jobs
    with Cluster(jobs) as cluster:
        cluster.propose(jobs.add("work"))
        cluster.propose(jobs.claim(10))
        with pytest.raises(zc.DeadlineExceeded):
            cluster.at(2).wait_until(jobs.ready(), timeout=5)
        assert cluster.wait_until(jobs.ready()) is True
        with pytest.raises(TypeError, match="use advance_until"):
            cluster.wait_until(lambda: True)  # type: ignore[arg-type]
