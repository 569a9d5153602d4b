"""Tests for ``watch`` and ``wait_until`` with the queries of a class."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.contrib.kits.applications.queue_class import Queue
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, spend
from tests.kits.applications.queue_machine import DURING_EVALUATION
from tests.kits.cases import waiting_queries
from tests.kits.examples import example
from tests.kits.simulated_nodes.live_queries import Follower
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.testing import Cluster


class WaitingTests(waiting_queries.WaitingCases, ClassTestCase):
    application = calls = Queue

    def runs_at(self, node: zc.ConsensusNode) -> int:
        return node.metrics().methods["matching"].calls

    def test_wait_goes_on_through_a_failover_and_is_ended_by_a_timer(self) -> None:
        waiting = self.follower.wait_until(Queue.matching())
        self.propose(Queue.put(["late"], after=5))
        self.kill(self.leader.node_id)
        self.assertEqual(self.cluster.result(waiting), ["late"])

    def test_query_on_fields_that_never_returns_ends_the_wait_and_pauses_the_member_once(self) -> None:
        DURING_EVALUATION.append(lambda: spend(inf))
        error = self.cluster.error(self.follower.wait_until(Queue.matching()), zc.CallFailed, 6)
        self.assertEqual((error.exception, self.evaluations()), ("TimeoutError", 1))


@dataclass
class Rooms(replicated.Replicated):
    texts: dict[int, str] = field(default_factory=dict)

    @replicated.command
    def say(self, room: int, text: str) -> None:
        self.texts[room] = text

    @replicated.query
    def text(self, room: int) -> str:
        for each in DURING_EVALUATION:
            each()
        return self.texts.get(room, "")


class SqlRooms(ReplicatedDatabase):
    migrations = {"first": "CREATE TABLE texts (room INTEGER PRIMARY KEY, text TEXT)"}

    @replicated.command
    def say(self, room: int, text: str) -> None:
        self.db.execute("REPLACE INTO texts VALUES (?, ?)", [room, text])

    @replicated.query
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

    @pytest.mark.slow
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

    @pytest.mark.slow
    def test_watch_of_the_test_cluster_goes_on_at_the_next_leader(self, rooms: Any) -> None:
        with Cluster(rooms) as cluster:
            results = cluster.watch(rooms.text(1))
            assert next(results) == ""
            cluster.propose(rooms.say(1, "hello"))
            cluster.crash(cluster.wait_for_leader())
            assert next(results) == "hello"
            with pytest.raises(zc.DeadlineExceeded):
                next(results)


@pytest.mark.slow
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
