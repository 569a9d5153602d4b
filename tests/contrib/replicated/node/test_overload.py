"""A leader that gets more commands than it can run, and calls that wait behind one that reaches the time limit."""

from __future__ import annotations

from collections import Counter
from dataclasses import dataclass
from math import inf
from random import Random
from typing import Any

import pytest
from twisted.internet.defer import Deferred, gatherResults

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, spend
from tests.kits.simulated_nodes.node_cluster import problems_of
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._draft import Draft
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import DeadlineExceeded, Overloaded

RUNS: list[float] = []
QUEUED = 40
"""How many commands ``fill_queue`` proposes."""


@dataclass
class Work(replicated.Replicated):
    done: int = 0

    @replicated.command
    def run(self, seconds: float) -> int:
        RUNS.append(seconds)
        spend(seconds)
        self.done += 1
        return self.done

    @replicated.command
    def enqueue(self, count: int) -> None:
        for _ in range(count):
            self._mail.enqueue()

    @replicated.task(concurrency=200)
    @staticmethod
    def _mail() -> None:
        pass

    @replicated.query
    def count(self, seconds: float = 0) -> int:
        spend(seconds)
        return self.done


class Database(ReplicatedDatabase):
    migrations = {"tables": "CREATE TABLE runs (id INTEGER PRIMARY KEY)"}

    @replicated.command
    def run(self, seconds: float) -> None:
        spend(seconds)
        self.db.execute("INSERT INTO runs DEFAULT VALUES")


class OverloadTests(ClassTestCase):
    def setUp(self) -> None:
        RUNS.clear()
        self.leader = self.start(Work, 1, 2, 3)
        self.follower = self.cluster.followers()[0]

    def outcomes(self, calls: list[Deferred[Any]]) -> Counter[str]:
        named: list[Deferred[str]] = [
            each.addCallbacks(lambda _: "ok", lambda failure: failure.type.__name__) for each in calls
        ]
        names = self.cluster.result(gatherResults(named))
        return Counter(names)

    def overload(self, node: zc.ConsensusNode, **options: Any) -> None:
        """Propose commands of 0.2 s for 20 s, six times as many as the leader can run."""
        calls = []
        for _ in range(100):
            calls += [node.propose(Work.run(0.2), **options) for _ in range(6)]
            self.cluster.run(0.2)
        self.assertEqual(len(problems_of(self.leader, "too_many_commands")), 1)
        outcomes = self.outcomes(calls)
        self.assertEqual(outcomes.keys(), {"ok", "Overloaded"}, outcomes)
        self.assertGreater(outcomes["ok"], 95)  # the leader can run 100 in that time
        self.assertEqual((len(RUNS), self.query(Work.count())), (outcomes["ok"], outcomes["ok"]))

    @pytest.mark.slow
    def test_leader_goes_on_at_its_capacity_and_refuses_the_other_commands(self) -> None:
        self.overload(self.leader)

    @pytest.mark.slow
    def test_commands_of_a_follower_succeed_or_are_definitely_refused(self) -> None:
        self.overload(self.follower)

    @pytest.mark.slow
    def test_commands_of_a_follower_that_are_not_repeated_succeed_or_are_definitely_refused(self) -> None:
        self.overload(self.follower, retry=False)

    def fill_queue(self) -> list[Deferred[Any]]:
        calls = [self.leader.propose(Work.run(0.5), retry=False, timeout=60) for _ in range(QUEUED)]
        self.cluster.run(2.6)  # five have run, so the leader knows what they cost
        return calls

    @pytest.mark.slow
    def test_command_is_refused_at_once_only_if_its_own_timeout_is_too_short(self) -> None:
        calls = self.fill_queue()
        refused = self.leader.propose(Work.run(0.05), retry=False)
        self.cluster.run(0.02)
        self.failureResultOf(refused, Overloaded)
        self.assertEqual(self.outcomes(calls), {"ok": QUEUED})

    def assert_refusal_does_not_wait_for_a_command_with_more_time(self, **options: Any) -> None:
        calls = [self.follower.propose(Work.run(0), timeout=each, **options) for each in (200, 2, 200)]
        self.cluster.error(calls.pop(1), Overloaded)
        self.assertEqual(self.outcomes(calls), {"ok": 2})

    @pytest.mark.slow
    def test_ordered_call_of_a_follower_is_refused_in_time_between_calls_with_more_time(self) -> None:
        self.propose(Work.run(0), self.follower)
        calls = [*self.fill_queue(), self.follower.propose(Work.run(0), timeout=60)]
        self.cluster.run(1.6)
        self.cluster.result(self.follower.register_session())  # its quick reply says nothing about the queue
        self.assert_refusal_does_not_wait_for_a_command_with_more_time()
        self.assertEqual(self.outcomes(calls), {"ok": len(calls)})

    @pytest.mark.slow
    def test_command_is_refused_in_time_at_a_follower_that_has_had_only_refusals(self) -> None:
        self.fill_queue()
        self.cluster.error(self.follower.propose(Work.run(0), retry=False), Overloaded)
        self.assert_refusal_does_not_wait_for_a_command_with_more_time(retry=False)

    @pytest.mark.slow
    def test_command_is_refused_in_time_at_a_follower_with_many_requests_in_flight(self) -> None:
        calls = self.fill_queue()
        for _ in range(3):  # each of these timeouts gets a request of its own
            calls += [self.follower.propose(Work.run(0), timeout=60 * 1.11**n, retry=False) for n in range(35)]
            self.cluster.run(1.6)
        self.assert_refusal_does_not_wait_for_a_command_with_more_time(retry=False)
        self.assertEqual(self.outcomes(calls), {"ok": len(calls)})

    @pytest.mark.slow
    def test_command_is_refused_in_time_behind_a_burst_at_a_follower_that_was_idle(self) -> None:
        calls = [self.follower.propose(Work.run(0.1), timeout=60, retry=False) for _ in range(50)]
        self.assert_refusal_does_not_wait_for_a_command_with_more_time(retry=False)
        self.assertEqual(self.outcomes(calls), {"ok": 50})

    @pytest.mark.slow
    def test_ordered_call_is_refused_in_time_behind_a_burst_at_a_follower_that_was_idle(self) -> None:
        self.propose(Work.run(0), self.follower)
        calls = [self.follower.propose(Work.run(0.1), timeout=60) for _ in range(50)]
        self.cluster.error(self.follower.propose(Work.run(0), timeout=2), Overloaded)
        self.assertEqual(self.outcomes(calls), {"ok": 50})

    @pytest.mark.slow
    def test_result_of_an_ordered_call_does_not_wait_for_a_burst_with_more_time(self) -> None:
        self.propose(Work.run(0), self.follower)
        calls = [self.follower.propose(Work.run(0), timeout=2)]
        calls += [self.follower.propose(Work.run(0.1), timeout=60) for _ in range(50)]
        self.assertEqual(self.outcomes(calls), {"ok": len(calls)})

    @pytest.mark.slow
    def test_lost_reply_does_not_hold_up_ordered_calls_whose_timeouts_alternate(self) -> None:
        self.propose(Work.run(0), self.follower)
        link = self.cluster.network.link(*(self.cluster.address(each.node_id) for each in (self.follower, self.leader)))
        link.reply_loss = 1
        calls = [self.follower.propose(Work.run(0), timeout=60)]
        self.cluster.run(2)
        link.reply_loss = 0
        calls += [self.follower.propose(Work.run(0), timeout=each) for each in (60, 2) * 50]
        self.assertEqual(self.outcomes(calls), {"ok": len(calls)})

    @pytest.mark.slow
    def test_calls_whose_timeouts_alternate_share_a_slow_round_trip_when_an_overload_is_over(self) -> None:
        self.cluster.network.default.delay = (0.1, 0.1)
        self.propose(Work.run(0), self.follower)
        calls = self.fill_queue()
        self.cluster.error(self.follower.propose(Work.run(0)), Overloaded)
        self.outcomes(calls)
        calls = [self.follower.propose(Work.run(0), timeout=each) for each in (10, 0.7) * 5]
        self.assertEqual(self.outcomes(calls), {"ok": 10})

    @pytest.mark.slow
    def test_repetition_of_a_waiting_call_is_not_refused(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        self.fill_queue()
        first = self.leader.propose(Work.run(0.05), session=session, sequence=1, timeout=60)
        self.cluster.error(self.leader.propose(Work.run(0.05), session=session, sequence=1), DeadlineExceeded)
        self.assertEqual(self.cluster.result(first), QUEUED + 1)

    @pytest.mark.slow
    def test_follower_that_has_seen_a_refusal_still_repeats_a_call_whose_reply_is_lost(self) -> None:
        self.propose(Work.run(0), self.follower)
        calls = self.fill_queue()
        self.cluster.error(self.follower.propose(Work.run(0)), Overloaded)
        self.outcomes(calls)
        link = self.cluster.network.link(*(self.cluster.address(each.node_id) for each in (self.follower, self.leader)))
        link.reply_loss = 1
        call = self.follower.propose(Work.run(0), timeout=29)
        self.cluster.run(1)
        link.reply_loss = 0
        self.assertEqual(self.cluster.result(call, 10), QUEUED + 2)  # with the first call and this one

    @pytest.mark.slow
    def test_command_of_an_operator_is_not_refused(self) -> None:
        calls = self.fill_queue()
        cancelling = Work._zconsensus_change_timer("anna", "cancel", "")
        self.cluster.error(self.leader.propose(cancelling, retry=False), DeadlineExceeded)
        self.assertEqual(self.outcomes(calls), {"ok": QUEUED})

    @pytest.mark.slow
    def test_tasks_start_and_end_before_the_commands_that_wait(self) -> None:
        calls = [self.leader.propose(Work.enqueue(20), retry=False), *self.fill_queue()]
        self.assertEqual((calls[0].called, self.leader.metrics().tasks), (True, {}))
        self.assertEqual(self.outcomes(calls), {"ok": len(calls)})

    def test_tasks_start_and_end_while_callers_keep_the_leader_at_its_limit_of_proposals(self) -> None:
        node = self.start(Work, 1, max_pending_proposals=5)

        async def keep_calling(first: zc.Command[Any]) -> None:
            for call in [first, *[Work.run(0.1)] * 6]:
                await node.propose(call, retry=False)

        firsts: list[zc.Command[Any]] = [Work.enqueue(1), *[Work.run(0.1)] * 4]
        callers = [Deferred.fromCoroutine(keep_calling(each)) for each in firsts]
        self.cluster.run(2)
        self.assertEqual(node.metrics().tasks, {})
        self.assertIn("ok", self.outcomes(callers))

    @pytest.mark.slow
    def test_tasks_leave_half_of_the_time_to_commands_that_wait(self) -> None:
        evaluate = Draft.evaluate

        def slow_evaluate(*arguments: Any) -> Any:
            evaluation = evaluate(*arguments)
            spend(0.1)  # only for commands that have spent nothing
            return evaluation

        self.patch(Draft, "evaluate", slow_evaluate)
        self.propose(Work.enqueue(60))
        calls = [self.leader.propose(Work.run(0.02), timeout=60) for _ in range(150)]
        self.cluster.run(3, step=0.002)
        self.assertIn(len(RUNS), range(65, 90))  # half of the 3 s is enough for 75
        self.assertEqual(self.outcomes(calls), {"ok": 150})

    @pytest.mark.slow
    def test_task_whose_start_cannot_be_recorded_is_reported_until_it_starts(self) -> None:
        self.cluster.settle()
        let_through = self.hold_changes(self.leader.machine)
        let_through(1)
        self.propose(Work.enqueue(1))
        self.cluster.run(25, step=0.05)
        self.assertEqual(list(problems_of(self.leader, "tasks_late")), ["_mail"])
        let_through(100)
        self.cluster.run(0.5)
        self.assertEqual(problems_of(self.leader, "tasks_late"), {})

    @pytest.mark.slow
    def test_task_runs_although_applying_takes_longer_than_the_timeout_of_proposals(self) -> None:
        self.cluster.settle()
        let_through = self.hold_changes(self.leader.machine)
        let_through(1)
        self.propose(Work.enqueue(1))
        for _ in range(6):
            self.cluster.run(15, step=0.1)
            let_through(1)
        self.assertEqual(self.leader.metrics().tasks, {})

    @pytest.mark.slow
    def test_slow_calls_get_no_later_burst_of_their_method_refused(self) -> None:
        for _ in range(5):
            self.propose(Work.run(1))
        self.assertEqual(self.outcomes([self.leader.propose(Work.run(0.001)) for _ in range(200)]), {"ok": 200})

    @pytest.mark.slow
    def test_cost_of_a_method_is_forgotten_after_a_while(self) -> None:
        for _ in range(5):
            self.propose(Work.run(1))
        self.cluster.run(20, step=0.05)
        self.assertEqual(
            self.outcomes([self.leader.propose(Work.run(each)) for each in [3, *[0] * 50]]), {"ok": 1 + 50}
        )

    def test_refusals_at_the_limits_of_a_node_are_reported(self) -> None:
        node = self.start(Work, 1, max_pending_proposals=5, _max_pending_reads=5)
        self.outcomes([each for _ in range(6) for each in (node.propose(Work.run(0)), node.query(Work.count()))])
        self.assertTrue(problems_of(node, "too_many_commands") and problems_of(node, "too_many_queries"))

    def test_command_that_finds_the_queue_empty_runs_however_slow_its_method_has_been(self) -> None:
        for _ in range(5):
            self.propose(Work.run(2))
        self.assertEqual(self.cluster.result(self.leader.propose(Work.run(0), timeout=0.5)), 5 + 1)

    def test_one_slow_call_does_not_get_a_burst_of_quick_ones_refused(self) -> None:
        self.propose(Work.run(0))
        self.propose(Work.run(4))
        self.assertEqual(self.outcomes([self.leader.propose(Work.run(0)) for _ in range(300)]), {"ok": 300})

    @pytest.mark.slow
    def test_burst_of_quick_calls_after_a_slow_one_is_not_run_in_small_batches(self) -> None:
        self.propose(Work.run(1))
        before = self.leader.metrics().last.index
        self.assertEqual(self.outcomes([self.leader.propose(Work.run(0)) for _ in range(200)]), {"ok": 200})
        self.assertLessEqual(self.leader.metrics().last.index - before, 2)

    def test_result_of_a_call_with_little_time_does_not_wait_for_a_slow_one_behind_it(self) -> None:
        for _ in range(5):
            self.propose(Work.run(1))
        urgent = self.leader.propose(Work.enqueue(0), timeout=0.5)
        self.assertEqual(self.outcomes([urgent, self.leader.propose(Work.run(1))]), {"ok": 2})

    def test_call_with_enough_time_shares_its_entry_with_a_slow_one_behind_it(self) -> None:
        for _ in range(5):
            self.propose(Work.run(1))
        before = self.leader.metrics().last.index
        self.outcomes([self.leader.propose(Work.enqueue(0)), self.leader.propose(Work.run(1))])
        self.assertEqual(self.leader.metrics().last.index - before, 1)

    def test_call_that_times_out_behind_a_slow_one_in_its_batch_is_known_not_to_have_run(self) -> None:
        self.propose(Work.run(0), self.follower)
        calls = [self.follower.propose(Work.run(seconds), timeout=1, retry=False) for seconds in (2, 0)]
        self.assertEqual(self.outcomes(calls), {"OutcomeUnknown": 1, "DeadlineExceeded": 1})
        self.cluster.run(2)
        self.assertEqual(RUNS, [0, 2])

    @pytest.mark.slow
    def test_call_that_the_worker_has_not_started_at_the_time_limit_runs_in_the_next_batch(self) -> None:
        spend(6, can_be_interrupted=False)
        self.assertEqual(self.cluster.result(self.leader.propose(Work.run(0), timeout=20, retry=False)), 1)
        self.assertEqual(RUNS, [0])

    @pytest.mark.slow
    def test_call_that_is_known_not_to_have_run_is_not_recorded_as_failed_at_the_time_limit(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        spend(2)
        self.cluster.error(self.leader.propose(Work.run(0), session=session, sequence=1, timeout=1), DeadlineExceeded)
        spend(inf)  # the worker skips the call, and stalls before it has reported that
        self.cluster.run(6)
        self.assertEqual(self.cluster.result(self.leader.propose(Work.run(0), session=session, sequence=1)), 1)

    def test_queries_behind_one_that_reaches_the_time_limit_are_answered(self) -> None:
        calls = [self.leader.query(Work.count(seconds)) for seconds in [inf, *[0] * 40]]
        self.assertEqual(self.outcomes(calls), {"CallFailed": 1, "ok": 40})

    def test_commands_behind_one_that_reaches_the_time_limit_run(self) -> None:
        calls = [self.leader.propose(Work.run(seconds), retry=False) for seconds in [inf, *[0] * 40]]
        self.assertEqual(self.outcomes(calls), {"CallFailed": 1, "ok": 40})


class DatabaseTests(ClassTestCase):
    @pytest.mark.slow
    def test_quick_commands_go_on_under_overload_although_each_batch_takes_a_long_round_trip(self) -> None:
        leader, random = self.start(Database, 1, 2, 3), Random(3)
        self.cluster.network.default.delay = (0.08, 0.12)
        succeeded = Counter[int]()
        for step in range(2000):
            for _ in range(random.randrange(3)):
                call = leader.propose(Database.run(random.uniform(0.0015, 0.0045)), timeout=2)
                _ = call.addCallbacks(lambda _, period=step // 400: succeeded.update([period]), lambda _: None)
            self.cluster.run(0.01, step=0.0025)
        self.cluster.run(2)
        self.assertGreater(min(succeeded[each] for each in range(5)), max(succeeded.values()) / 3, succeeded)
