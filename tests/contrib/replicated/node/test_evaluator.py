"""Tests for evaluation at the leader: pending changes, sessions, slow methods, and changes of the leader."""

from __future__ import annotations

from dataclasses import dataclass, field
from math import inf
from typing import Any

import pytest
from twisted.internet.defer import gatherResults

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, spend
from tests.kits.simulated_nodes.node_cluster import START_OF_TIME, parts, problems_of, propose_all
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import (
    DeadlineExceeded,
    OutOfSpace,
    SessionExpired,
    SessionSequenceReused,
    SessionSequenceStale,
    TransferFailed,
)
from zlayer_consensus.node import ChunkSizes

RUNS: list[str] = []
"""The methods that have been started, whether or not they took effect."""
SLOW_STEP = 100
"""What ``slowly`` adds to the counter. By default, ``add`` adds 1."""


class Methods(replicated.Replicated):
    def _add(self, amount: int, note: str = "") -> int:
        raise NotImplementedError

    @replicated.command
    def add(self, amount: int = 1) -> int:
        RUNS.append("add")
        return self._add(amount)

    @replicated.command
    def slowly(self, seconds: float, can_be_interrupted: bool = True, number: int = 0) -> int:
        RUNS.append("slowly")
        spend(seconds, can_be_interrupted=can_be_interrupted)
        return self._add(SLOW_STEP)

    @replicated.command
    def later(self, seconds: float, count: int = 1) -> None:
        for number in range(count):
            self.timers.set(Methods.slowly(seconds, number=number), after=0.5)

    @replicated.command
    def cancel(self, seconds: float) -> bool:
        return self.timers.cancel(Methods.slowly(seconds))

    @replicated.command(frees_space=True)
    def shrink(self, written: int) -> int:
        return self._add(-1, "x" * written)

    @replicated.command
    def where(self) -> tuple[int, float]:
        return self.context.index, self.context.now.timestamp()


@dataclass
class Counter(Methods):
    value: int = 0
    note: str = ""
    items: dict[int, int] = field(default_factory=lambda: dict.fromkeys(range(30), 0))

    def _add(self, amount: int, note: str = "") -> int:
        self.value, self.note = self.value + amount, note
        return self.value

    @replicated.query
    def get(self, seconds: float = 0) -> int:
        if seconds:
            spend(seconds)
        return self.value + sum(self.items.values())


class CounterInTable(Methods, ReplicatedDatabase):
    migrations = {1: "CREATE TABLE counter (value INT, note TEXT); INSERT INTO counter VALUES (0, '')"}

    def _add(self, amount: int, note: str = "") -> int:
        sql = "UPDATE counter SET value = value + ?, note = ? RETURNING value"
        return int(self.db.execute(sql, [amount, note]).fetchone()[0])

    @replicated.query
    def get(self) -> int:
        return int(self.db.execute("SELECT value FROM counter").fetchone()[0])


class EvaluatorTestCase(ClassTestCase):
    kind: Any = Counter

    def setUp(self) -> None:
        RUNS.clear()
        self.leader = self.start(self.kind, 1, 2, 3)
        self.term = self.leader.term

    def assert_value(self, value: int) -> None:
        for node in self.cluster.nodes.values():
            self.assertEqual(self.query(self.kind.get(), node), value)
            self.assertEqual(problems_of(node, "void_entry"), {})

    def fill_disks(self) -> None:
        for node in self.cluster.nodes.values():
            parts(node).driver.disk_full(True)
        self.cluster.until(lambda: bool(parts(self.leader).core.full_members))


class FieldsTests(EvaluatorTestCase):
    def test_commands_see_the_changes_of_earlier_ones_that_are_not_committed(self) -> None:
        self.cluster.network.default.delay = (0.04, 0.04)
        calls = []
        for _ in range(40):
            calls.append(self.leader.propose(Methods.add(), retry=False))
            self.cluster.run(0.001, step=0.001)
        self.cluster.run(0.02)
        self.assertEqual(len(RUNS) == 40, not self.leader.machine.one_batch_at_a_time)
        self.assertEqual(self.cluster.result(gatherResults(calls)), list(range(1, 41)))

    def test_leader_that_is_cut_off_shows_nothing_of_what_it_has_evaluated_and_later_forgets_it(self) -> None:
        self.cluster.isolate(self.leader)
        lost = self.leader.propose(Methods.add(50), timeout=60, retry=False)
        self.cluster.run(0.1)
        self.assertEqual((RUNS, self.cluster.result(self.leader.query(self.kind.get(), stale=True))), (["add"], 0))
        self.propose(Methods.add(), self.cluster.leader(among={1, 2, 3} - {self.leader.node_id}))
        self.cluster.network.heal()
        self.cluster.error(lost, zc.NotLeader)
        self.cluster.result(self.cluster.leader().transfer_leadership(self.leader.node_id))
        self.assertEqual(self.propose(Methods.add(), self.leader), 2)
        self.assert_value(2)

    def test_repetition_of_a_pending_or_applied_call_does_not_run(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        calls = [
            node.propose(Methods.add(), session=session, sequence=1) for node in [*self.cluster.nodes.values()] * 2
        ]
        self.assertEqual(self.cluster.result(gatherResults(calls)), [1] * len(calls))
        self.assertEqual(self.cluster.result(self.leader.propose(Methods.add(), session=session, sequence=1)), 1)
        self.cluster.error(self.leader.propose(Methods.add(), session=session + 1, sequence=1), SessionExpired)
        self.assertEqual(RUNS, ["add"])

    def test_repetition_of_a_call_that_is_committed_but_not_applied_does_not_run(self) -> None:
        session, let_through = (
            self.cluster.result(self.leader.register_session()),
            self.hold_changes(self.leader.machine),
        )
        calls = []
        for sequence, batches in ((1, 0), (2, 1), (2, 10)):
            calls.append(self.leader.propose(Methods.add(), session=session, sequence=sequence))
            self.cluster.run(0.1)
            let_through(batches)
        self.assertEqual((self.cluster.result(gatherResults(calls)), RUNS), ([1, 2, 2], ["add"] * 2))

    @pytest.mark.slow
    def test_repetition_of_a_call_that_was_lost_runs_at_the_leader_that_had_evaluated_it(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        self.cluster.isolate(self.leader)
        lost = self.leader.propose(Methods.add(), session=session, sequence=1, timeout=60)
        successor = self.cluster.leader(among={1, 2, 3} - {self.leader.node_id})
        self.cluster.network.heal()
        self.cluster.error(lost)
        self.cluster.result(successor.transfer_leadership(self.leader.node_id))
        self.assertEqual(self.cluster.result(self.leader.propose(Methods.add(), session=session, sequence=1)), 1)
        self.assertEqual(RUNS, ["add"] * 2)

    def test_repetition_of_a_call_that_has_reached_the_time_limit_does_not_run(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        calls = [self.leader.propose(Methods.slowly(inf), session=session, sequence=1) for _ in range(2)]
        self.assertEqual({self.cluster.error(each, zc.CallFailed).exception for each in calls}, {"TimeoutError"})
        self.assertEqual(RUNS, ["slowly"])

    def test_call_whose_sequence_is_used_or_below_the_window_does_not_run(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        for sequence in (1, 1000):
            self.cluster.result(self.leader.propose(Methods.add(), session=session, sequence=sequence))
        self.cluster.error(self.leader.propose(Methods.add(), session=session, sequence=1), SessionSequenceStale)
        self.cluster.error(self.leader.propose(Methods.add(5), session=session, sequence=1000), SessionSequenceReused)
        self.assertEqual(RUNS, ["add"] * 2)

    def test_calls_keep_their_session_alive_and_none_runs_once_it_has_expired(self) -> None:
        self.leader = self.start(self.kind, 1, session_ttl_ms=3000)
        session = self.cluster.result(self.leader.register_session())
        for sequence in (1, 2, 3):
            self.cluster.result(self.leader.propose(Methods.add(), session=session, sequence=sequence))
            self.cluster.run(2)
        self.cluster.run(2)
        self.cluster.error(self.leader.propose(Methods.add(), session=session, sequence=4), SessionExpired)
        self.assertEqual(RUNS, ["add"] * 3)

    def test_leader_evaluates_no_further_command_while_too_many_changes_are_pending(self) -> None:
        self.chunk_sizes = ChunkSizes(batch_bytes=1500)
        self.leader = self.start(self.kind, 1)
        let_through = self.hold_changes(self.leader.machine)
        commands = [Methods.add()] * 200
        calls = propose_all(self.leader, commands)
        self.cluster.run(0.5)
        self.assertLess(len(RUNS), len(commands) // 2)
        let_through(200)
        self.assertEqual(self.cluster.result(calls), list(range(1, 201)))

    @pytest.mark.slow
    def test_call_takes_effect_although_its_session_is_displaced_during_its_evaluation(self) -> None:
        self.leader = self.start(self.kind, 1, 2, 3, max_sessions=1)
        session = self.cluster.result(self.leader.register_session())
        slow = self.leader.propose(Methods.slowly(2), session=session, sequence=1)
        self.cluster.run(0.1)
        self.cluster.result(self.leader.register_session(), 1)  # it does not wait for the method
        self.assertEqual([self.cluster.result(slow), self.propose(Methods.add())], [SLOW_STEP, SLOW_STEP + 1])
        self.cluster.error(self.leader.propose(Methods.slowly(2), session=session, sequence=1), SessionExpired)
        self.assert_value(SLOW_STEP + 1)

    def test_context_has_the_wall_clock_and_an_index_for_each_call_of_a_shared_entry(self) -> None:
        calls = [self.leader.propose_with_index(Methods.where()) for _ in range(5)]
        applied = self.cluster.result(gatherResults(calls))
        first = applied[0].index
        self.assertEqual([(each.result[0], each.index) for each in applied], [(first + n, first) for n in range(5)])
        self.assertEqual(self.cluster.result(self.leader.propose_with_index(Methods.where())).result[0], first + 5)
        self.assertApproximates(applied[0].result[1], START_OF_TIME + self.cluster.clock.seconds(), 0.1)

    @pytest.mark.slow
    def test_slow_command_and_timer_succeed_once_without_an_election_and_do_not_delay_queries(self) -> None:
        self.propose(Methods.later(4))
        slow = self.cluster.followers()[0].propose(Methods.slowly(4))
        self.cluster.run(1)
        self.assertEqual(self.cluster.result(self.leader.query(self.kind.get()), 0.1), 0)
        self.assertEqual(self.cluster.result(slow), SLOW_STEP)
        self.cluster.run(5)
        self.assert_value(2 * SLOW_STEP)
        self.assertEqual((RUNS, self.leader.term), (["slowly"] * 2, self.term))
        self.assertIn("has run slowly for 4.0 s", problems_of(self.leader, "slow_method")["slowly"])

    def test_deadline_during_the_evaluation_is_an_unknown_outcome_and_in_the_queue_a_definite_failure(self) -> None:
        running = self.leader.propose(Methods.slowly(2), timeout=1, retry=False)
        self.cluster.run(0.1)
        queued = self.leader.propose(Methods.add(), timeout=1, retry=False)
        self.cluster.error(running, zc.OutcomeUnknown)
        self.cluster.error(queued, DeadlineExceeded)
        self.cluster.run(2)
        self.assert_value(SLOW_STEP)

    def test_command_at_the_time_limit_fails_and_the_others_of_its_batch_take_effect_once(self) -> None:
        calls = [Methods.add(), Methods.slowly(inf), Methods.add()]
        first, error, last = self.cluster.result(propose_all(self.leader, calls))
        assert isinstance(error, zc.CallFailed)
        self.assertEqual((first, error.exception, last), (1, "TimeoutError", 2))
        self.assertIn("method_timeout (5 s)", error.text)
        self.assertEqual((self.propose(Methods.slowly(0.1)), self.leader.term), (SLOW_STEP + 2, self.term))
        self.assert_value(SLOW_STEP + 2)

    @pytest.mark.slow
    def test_method_that_cannot_be_interrupted_fails_at_once_until_it_ends_and_then_changes_nothing(self) -> None:
        self.cluster.error(self.leader.propose(Methods.slowly(8, can_be_interrupted=False)), zc.CallFailed)
        self.assertIn(
            "is still running", self.cluster.error(self.leader.propose(Methods.slowly(0)), zc.CallFailed, 1).text
        )
        self.assertEqual(self.propose(Methods.add()), 1)
        self.cluster.run(1.5)
        self.assertEqual(list(problems_of(self.leader, "method_hangs")), ["slowly"])
        self.cluster.run(2)
        self.assertEqual(
            (problems_of(self.leader, "method_hangs"), self.propose(Methods.slowly(0))), ({}, SLOW_STEP + 1)
        )
        self.assert_value(SLOW_STEP + 1)

    @pytest.mark.slow
    def test_timer_whose_method_still_hangs_fails_once_and_runs_only_after_its_pause(self) -> None:
        self.cluster.error(self.leader.propose(Methods.slowly(7, can_be_interrupted=False)), zc.CallFailed)
        self.propose(Methods.later(0))
        self.cluster.run(10, step=0.05)
        self.assertEqual((RUNS, self.leader.metrics().methods["slowly"].calls), (["slowly"], 2))
        self.cluster.run(45, step=0.05)  # the pause lasts ten times method_timeout, which is 50 s
        self.assert_value(SLOW_STEP)

    @pytest.mark.slow
    def test_twenty_timers_that_hang_leave_most_of_the_time_to_clients(self) -> None:
        self.propose(Methods.later(inf, count=20))
        self.cluster.run(120, step=0.05)
        self.assertEqual(RUNS, ["slowly"] * 3)  # 5 s in every 55
        self.assertIn(
            "3 timers of slowly that failed, last with TimeoutError", problems_of(self.leader, "timers_fail")["slowly"]
        )
        self.assertEqual(self.leader.metrics().pending_timers, 20)

    @pytest.mark.slow
    def test_backlog_of_slow_timers_and_clients_take_turns(self) -> None:
        self.propose(Methods.later(0.2, count=50))
        self.cluster.run(1)
        for _ in range(5):
            self.cluster.result(self.leader.propose(Methods.add()), 0.3)
        self.cluster.step = 0.02  # a status is expensive
        self.cluster.until(lambda: not self.leader.metrics().pending_timers)
        self.assert_value(50 * SLOW_STEP + 5)

    def test_timer_that_a_pending_command_has_cancelled_does_not_run(self) -> None:
        self.propose(Methods.later(0))
        self.cluster.network.default.delay = (0.2, 0.2)
        self.cluster.run(0.4)
        self.assertEqual(self.propose(Methods.cancel(0)), True)
        self.cluster.run(1)
        self.assertEqual(RUNS, [])

    @pytest.mark.slow
    def test_transfer_and_shutdown_do_not_wait_for_a_method_and_the_successor_runs_it_again(self) -> None:
        slow = self.leader.propose(Methods.slowly(3), retry=False)
        self.cluster.run(0.1)
        self.cluster.result(self.leader.transfer_leadership(), 0.5)
        self.assertEqual((self.cluster.result(slow), RUNS), (SLOW_STEP, ["slowly"] * 2))
        successor = self.cluster.leader()
        slow = self.leader.propose(Methods.slowly(3))
        self.cluster.run(0.1)
        self.cluster.result(self.cluster.nodes.pop(successor.node_id).shutdown(), 1)
        self.assertEqual(self.cluster.result(slow), 2 * SLOW_STEP)
        self.assert_value(2 * SLOW_STEP)

    def test_evaluation_that_ends_during_a_transfer_that_fails_is_forgotten(self) -> None:
        target = self.cluster.followers()[0]
        slow = self.leader.propose(Methods.slowly(1), retry=False)
        self.cluster.run(0.1)
        self.cluster.isolate(target)
        self.cluster.error(self.leader.transfer_leadership(target.node_id), TransferFailed)
        self.cluster.network.heal()
        self.assertEqual((self.cluster.result(slow), RUNS, self.leader.term), (SLOW_STEP, ["slowly"] * 2, self.term))
        self.assert_value(SLOW_STEP)

    def test_evaluation_that_ends_when_the_disks_are_full_is_forgotten(self) -> None:
        slow = self.leader.propose(Methods.slowly(1), retry=False)
        self.cluster.run(0.1)
        self.fill_disks()
        self.cluster.error(slow, OutOfSpace)
        self.assertEqual(self.propose(Methods.shrink(100)), -1)
        self.cluster.error(self.leader.propose(Methods.shrink(20_000)), OutOfSpace)
        self.assert_value(-1)

    def test_entry_that_builds_on_another_state_is_void_at_every_member_with_an_alarm(self) -> None:
        self.propose(Methods.add())
        processor: Any = parts(self.leader).processor
        processor.evaluator.draft.checksum += 1
        self.cluster.error(self.leader.propose(Methods.add(50), retry=False), zc.NotLeader)
        self.assertEqual(self.propose(Methods.add()), 2)
        for node in self.cluster.nodes.values():
            self.assertEqual((self.query(self.kind.get(), node), len(problems_of(node, "void_entry"))), (2, 1))

    def test_member_that_gets_a_snapshot_continues_the_checksum(self) -> None:
        behind = self.cluster.followers()[0].node_id
        self.kill(behind)
        self.propose(Methods.add())
        self.cluster.result(self.leader.snapshot())
        self.cluster.result(self.leader.trigger("purge"))
        self.cluster.result(self.restart(behind).wait.ready())
        self.cluster.result(self.leader.transfer_leadership(behind))
        self.assertEqual(self.propose(Methods.add()), 2)
        self.assert_value(2)

    @pytest.mark.slow
    def test_check_of_commands_gets_the_applied_state_as_a_query_does(self) -> None:
        def check(state: Any, _command: object, _quota: int) -> None:
            if state.get() >= 1:
                raise zc.DomainError("enough")

        self.start(zc.Application(self.kind, check_command=check), 1, 2, 3)
        self.propose(Methods.add())
        for node in self.cluster.nodes.values():
            self.assertEqual(self.cluster.error(node.propose(Methods.add()), zc.CommandRefused).reason, "enough")


class DatabaseTests(FieldsTests):
    kind = CounterInTable


class QueryTests(EvaluatorTestCase):
    def test_slow_query_delays_writes_at_its_member_and_sees_one_state(self) -> None:
        slow = self.leader.query(Counter.get(2))
        self.cluster.run(0.1)
        write = self.leader.propose(Methods.add())
        self.cluster.run(1)
        self.assertNoResult(write)
        self.assertEqual((self.cluster.result(slow), self.cluster.result(write)), (0, 1))
        self.assertEqual(
            problems_of(self.leader, "slow_method"), {"get": "has run get for 2.0 s; it has decoded 30 items of items"}
        )

    @pytest.mark.slow
    def test_query_at_the_time_limit_fails_and_is_named_and_the_others_go_on(self) -> None:
        endless, other = self.leader.query(Counter.get(inf)), self.leader.query(Counter.get())
        self.assertEqual(self.cluster.error(endless, zc.CallFailed).exception, "TimeoutError")
        self.assertEqual((self.cluster.result(other), self.propose(Methods.add())), (0, 1))
        self.assertEqual(list(problems_of(self.leader, "calls_fail")), ["get"])
