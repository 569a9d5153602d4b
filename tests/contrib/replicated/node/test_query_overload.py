"""A member that gets more queries than it can run."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, gatherResults

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, TimedExecutor, spend
from tests.kits.simulated_nodes.node_cluster import problems_of
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._evaluating_machine import QUERY_THREADS
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

RUNS: list[float] = []


class Methods(replicated.Replicated):
    @replicated.query
    def take(self, seconds: float) -> bool:
        RUNS.append(seconds)
        spend(seconds)
        return True


@dataclass
class Fields(Methods):
    pass


class Database(Methods, ReplicatedDatabase):
    migrations = {"first": "CREATE TABLE unused (id)"}


class FieldsTests(ClassTestCase):
    kind: Any = Fields
    threads = 1

    def setUp(self) -> None:
        RUNS.clear()
        self.node = self.start(self.kind, 1)

    def ask(self, count: int, seconds: float, **options: Any) -> list[Deferred[str]]:
        calls = [self.node.query(Methods.take(seconds), **options) for _ in range(count)]
        return [each.addCallbacks(lambda _: "ok", lambda failure: failure.type.__name__) for each in calls]

    def outcomes(self, calls: list[Deferred[str]]) -> Counter[str]:
        names = self.cluster.result(gatherResults(calls))
        return Counter(names)

    @pytest.mark.slow
    def test_member_goes_on_at_its_capacity_refuses_the_other_queries_and_says_so(self) -> None:
        calls = []
        for _ in range(120):
            calls += self.ask(5, 0.05 * self.threads, timeout=2)
            self.cluster.run(0.1, step=0.002)
        self.assertEqual(self.outcomes(calls[:200]).keys(), {"ok", "Overloaded"})
        outcomes = self.outcomes(calls[200:])
        self.assertEqual(outcomes.keys(), {"ok", "Overloaded"})
        # These have arrived during 8 s, and the member can run 20 a second.
        self.assertIn(outcomes["ok"], range(140, 170))
        self.assertEqual([each.kind for each in self.node.metrics().problems], ["too_many_queries"])
        seconds = self.node.metrics().methods["take"].seconds
        self.assertApproximates(seconds, sum(RUNS), 0.2 * sum(RUNS))  # without the time in the queue

    def test_warning_does_not_depend_on_the_wait_so_that_those_of_several_members_can_be_merged(self) -> None:
        texts = set()
        for timeout in (2, 4):
            self.outcomes(self.ask(50 * self.threads, 0.1, timeout=timeout))
            texts |= {each.text for each in self.node.metrics().problems}
        self.assertEqual(len(texts), 1)

    def test_burst_of_quick_queries_after_slow_ones_is_answered(self) -> None:
        self.outcomes(self.ask(5, 1))
        self.assertEqual(self.outcomes(self.ask(1100, 0)), {"ok": 1100})

    def test_live_query_keeps_its_place_in_a_queue_that_is_longer_than_any_default_timeout(self) -> None:
        calls = self.ask(15 * self.threads, 1, timeout=60)
        waiting = self.node.wait_until(Methods.take(0))
        self.cluster.run(0.5)
        calls += self.ask(5 * self.threads, 1, timeout=60)
        self.assertTrue(self.cluster.result(waiting, 16))
        self.assertEqual((self.outcomes(calls).keys(), problems_of(self.node, "too_many_queries")), ({"ok"}, {}))

    def test_waiting_query_ends_without_running_at_its_timeout_a_cancellation_or_a_stop(self) -> None:
        self.ask(self.threads, 4)
        self.cluster.run(0.1)
        expired, cancelled, stopped = (self.node.query(Methods.take(0), timeout=each) for each in (1, 9, 9))
        self.cluster.error(expired, zc.DeadlineExceeded, 1.1)
        cancelled.cancel()
        self.failureResultOf(cancelled, CancelledError)
        self.kill(1)
        self.failureResultOf(stopped, zc.NodeStopped)
        self.assertNotIn(0, RUNS)

    def test_read_index_starts_its_queries_in_the_same_turn_and_only_in_an_idle_thread(self) -> None:
        seen: list[int] = []
        self.ask(1, 0)  # a database opens its connection
        self.cluster.run(0.1)
        RUNS.clear()
        for _ in range(self.threads + 1):
            self.ask(1, 1)
            self.cluster.clock.callLater(0, lambda: seen.append(len(RUNS)))
            self.cluster.run(0.1)
        self.assertEqual((seen[0], len(RUNS)), (1, self.threads))

    def test_number_of_waiting_queries_is_limited(self) -> None:
        self.node = self.start(self.kind, 1, _max_pending_reads=5)
        self.ask(self.threads, 1)
        self.cluster.run(0.1)
        self.assertEqual(self.outcomes(self.ask(7, 0, stale=True)), {"ok": 5, "Overloaded": 2})

    def test_loop_that_repeats_a_stale_query_without_a_pause_lets_the_waiting_ones_run(self) -> None:
        async def insist() -> object:
            for _ in range(1000):
                try:
                    return await self.node.query(Methods.take(0), stale=True)
                except zc.TemporaryError:
                    continue
            return "the reactor has had no turn"

        self.node = self.start(self.kind, 1, _max_pending_reads=5)
        self.ask(5, 0, stale=True)
        self.assertIs(self.cluster.result(Deferred.fromCoroutine(insist())), True)


class DatabaseTests(FieldsTests):
    kind = Database
    threads = QUERY_THREADS

    def start(self, kind: Any, *ids: int, **settings: Any) -> zc.ConsensusNode:
        node = super().start(kind, *ids, **settings)
        node.machine._jobs._query_threads = [TimedExecutor(self.cluster.clock) for _ in range(QUERY_THREADS)]
        return node
