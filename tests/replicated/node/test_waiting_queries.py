"""Tests for ``watch``, and for ``wait_until`` with a query."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from math import inf
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail, succeed

import zlayer_consensus as zc
from tests.kits.applications.queue_class import DURING_EVALUATION, Queue
from tests.kits.examples import example
from tests.kits.simulated_nodes.classes import ClassTestCase, spend
from tests.kits.simulated_nodes.live_queries import Follower
from zlayer_consensus._calls.read_sets import ANY_WRITE, LiveResult, ReadSet
from zlayer_consensus.sqlite import ReplicatedDatabase
from zlayer_consensus.testing import Cluster


class WaitingTests(ClassTestCase):
    def setUp(self) -> None:
        self.addCleanup(DURING_EVALUATION.clear)
        self.leader = self.start(Queue, 1, 2, 3)
        self.follower = self.cluster.followers()[0]

    def evaluations(self) -> int:
        return self.follower.metrics().methods["matching"].calls

    def wait(self, evaluate: Callable[[ReadSet], Deferred[bytes]]) -> Deferred[bytes]:
        waiting: Deferred[LiveResult] = self.follower._runtime.running().live.wait("key", "any", evaluate, b"")
        return waiting.addCallback(lambda result: result.data)

    def test_equal_queries_share_an_evaluation_and_each_caller_gets_its_own_copy(self) -> None:
        waits = [self.follower.wait_until(Queue.matching(prefix)) for prefix in ["a"] * 100 + ["b"]]
        self.cluster.run(1)
        self.assertEqual((self.evaluations(), self.follower.metrics().waiting_queries), (2, len(waits)))
        self.propose(Queue.put(["a1"]))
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

    def test_evaluations_that_change_nothing_take_a_tenth_of_the_time_under_constant_writes(self) -> None:
        def take_time() -> None:
            self.cluster.clock.rightNow += 0.01

        DURING_EVALUATION.append(take_time)
        waits = [self.follower.wait_until(Queue.matching(str(number))) for number in range(20)]
        self.cluster.run(1)
        self.propose(Queue.put(["first"]))
        self.cluster.until(lambda: self.evaluations() == 40)
        started = self.cluster.clock.seconds()
        while self.cluster.clock.seconds() < started + 5:
            self.propose(Queue.put([f"at {self.cluster.clock.seconds()}"]))
        # A tenth of 5 s is enough for 50 evaluations. The 40 before were two for each query.
        self.assertIn(self.evaluations() - 40, range(40, 53))
        self.propose(Queue.put([str(number) for number in range(20)]))
        for each in waits:
            self.cluster.result(each)

    def test_evaluation_that_times_out_is_repeated_and_its_callers_go_on_waiting(self) -> None:
        outcomes: list[Deferred[bytes]] = [succeed(b"true"), fail(zc.DeadlineExceeded("query", 5))]
        self.assertEqual(self.cluster.result(self.wait(lambda _: outcomes.pop())), b"true")
        self.assertIn("a live query", "".join(self.lines))

    def test_query_on_fields_that_never_returns_ends_the_wait_and_pauses_the_member_once(self) -> None:
        DURING_EVALUATION.append(lambda: spend(inf))
        error = self.cluster.error(self.follower.wait_until(Queue.matching()), zc.CallFailed, 6)
        self.assertEqual((error.exception, self.evaluations()), ("TimeoutError", 1))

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
        self.propose(Queue.put(["job"]))
        self.cluster.result(self.follower.wait_until(Queue.matching()), 0.1)

    def test_evaluation_is_cancelled_when_its_last_caller_has_left(self) -> None:
        evaluation: Deferred[bytes] = Deferred()
        waiting = self.wait(lambda _: evaluation)
        self.cluster.run(0.1)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.assertTrue(evaluation.called)

    def test_evaluation_in_a_thread_does_not_serve_a_caller_that_has_come_after_a_write_since_its_start(self) -> None:
        evaluations: list[Deferred[bytes]] = []

        def evaluate(reads: ReadSet) -> Deferred[bytes]:
            reads.add(ANY_WRITE)
            evaluations.append(Deferred())
            return evaluations[-1]

        early = self.wait(evaluate)
        self.cluster.run(0.1)
        self.propose(Queue.put(["job"]))
        self.cluster.settle()
        late = self.wait(evaluate)
        for result in (b"old", b"new"):
            evaluations[-1].callback(result)
            self.cluster.run(30)
        self.assertEqual((self.successResultOf(early), self.successResultOf(late)), (b"old", b"new"))


@dataclass
class Rooms(zc.Replicated):
    texts: dict[int, str] = field(default_factory=dict)

    @zc.command
    def say(self, room: int, text: str) -> None:
        self.texts[room] = text

    @zc.query
    def text(self, room: int) -> str:
        for each in DURING_EVALUATION:
            each()
        return self.texts.get(room, "")


class SqlRooms(ReplicatedDatabase):
    migrations = {"first": "CREATE TABLE texts (room INTEGER PRIMARY KEY, text TEXT)"}

    @zc.command
    def say(self, room: int, text: str) -> None:
        self.db.execute("REPLACE INTO texts VALUES (?, ?)", [room, text])

    @zc.query
    def text(self, room: int) -> str:
        for each in DURING_EVALUATION:
            each()
        return "".join(text for (text,) in self.db.execute("SELECT text FROM texts WHERE room = ?", [room]))


@pytest.mark.parametrize("rooms", [Rooms, SqlRooms])
class TestLiveQueries:
    def counts(self, cluster: Cluster[Any, Any, Any]) -> tuple[int, int, int]:
        cluster.advance(0.5)
        counts = cluster.status().methods["text"]
        return counts.live_queries, counts.evaluations, counts.unchanged

    def test_write_wakes_only_the_query_that_has_read_it(self, rooms: Any) -> None:
        with Cluster(rooms, size=1) as cluster:
            followers = [Follower(cluster.node().watch(rooms.text(room))) for room in range(50)]
            # The counts are those of the live queries, their evaluations, and the evaluations that changed nothing.
            assert self.counts(cluster) == (50, 50, 0)
            cluster.propose(rooms.say(99, "elsewhere"))
            assert self.counts(cluster) == (50, 50, 0)
            for expected in ((50, 51, 0), (50, 52, 0)):
                cluster.propose(rooms.say(7, f"text {expected[1]}"))
                assert self.counts(cluster) == expected
            cluster.propose(rooms.say(8, ""))
            assert self.counts(cluster) == (50, 53, 1)
            assert [each.results for each in followers[7:9]] == [["", "text 51", "text 52"], [""]]

    def test_nothing_is_left_when_the_loop_has_been_left(self, rooms: Any) -> None:
        with Cluster(rooms, size=1) as cluster:
            assert next(cluster.watch(rooms.text(1))) == ""
            parts: Any = cluster.node()._runtime.running()
            cluster.advance(11)  # a query that nobody waits for is dropped within 10 s
            assert (parts.live._queries, parts.live._readers, parts.applied.machine._written) == ({}, {}, None)
            cluster.propose(rooms.say(1, "unseen"))
            assert next(cluster.watch(rooms.text(1))) == "unseen"

    def test_slow_query_takes_a_tenth_of_the_time_although_each_result_is_new(self, rooms: Any) -> None:
        with Cluster(rooms, size=1) as cluster, pytest.MonkeyPatch.context() as patch:
            clock, follower = cluster.clock, Follower(cluster.node().watch(rooms.text(1)))
            slow = [lambda: setattr(clock, "rightNow", clock.rightNow + 0.02)]
            patch.setitem(globals(), "DURING_EVALUATION", slow)
            end, last = clock.seconds() + 2, ""
            while clock.seconds() < end:
                cluster.propose(rooms.say(1, last := str(clock.seconds())))
                cluster.advance(0.02)
            _, evaluations, _ = self.counts(cluster)
            assert evaluations in range(8, 14)  # a tenth of 2 s is enough for 10
            assert follower.results[-1] == last

    def test_first_results_of_slow_queries_take_a_tenth_of_the_time_until_the_writes_end(self, rooms: Any) -> None:
        with Cluster(rooms, size=1) as cluster, pytest.MonkeyPatch.context() as patch:
            clock, times = cluster.clock, list[float]()

            def take_time() -> None:
                times.append(clock.seconds())
                clock.rightNow += 0.02

            patch.setitem(globals(), "DURING_EVALUATION", [take_time])
            start = clock.seconds()
            followers = [Follower(cluster.node().watch(rooms.text(room))) for room in range(150)]
            while clock.seconds() < start + 3:
                cluster.propose(rooms.say(1, str(clock.seconds())))
                cluster.advance(0.05)
            assert sum(each > start + 1 for each in times) in range(8, 14)  # a tenth of 2 s is enough for 10
            cluster.advance(5)
            assert all(each.results for each in followers)

    def test_follower_does_not_wait_for_the_leader_to_announce_a_commit(self, rooms: Any) -> None:
        with Cluster(rooms) as cluster:
            follower = Follower(cluster.node(cluster.wait_for_leader() % 3 + 1).watch(rooms.text(1)))
            for text in "abc":
                cluster.advance(1)
                cluster.propose(rooms.say(1, text))
                cluster.advance(0.02)
                assert follower.results[-1] == text

    def test_watch_of_the_test_cluster_goes_on_at_the_next_leader(self, rooms: Any) -> None:
        with Cluster(rooms) as cluster:
            results = cluster.watch(rooms.text(1))
            assert next(results) == ""
            cluster.propose(rooms.say(1, "hello"))
            cluster.crash(cluster.wait_for_leader())
            assert next(results) == "hello"
            with pytest.raises(zc.DeadlineExceeded):
                next(results)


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
