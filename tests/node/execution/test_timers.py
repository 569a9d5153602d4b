"""An application's timers fire at the same entry on every member, never early, and also in an idle cluster."""

from __future__ import annotations

from collections.abc import Callable
from decimal import Decimal
from itertools import pairwise
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer_only

from tests.kits.applications.alarms import Alarms, next_alarm, ring, set_alarm
from tests.kits.simulated_nodes.node_cluster import NodeCluster, failing_tasks, log_lines, parts, propose_all
from zlayer_consensus import ConsensusNode, DomainError, IStateMachine, MemStateMachine, TimerFired
from zlayer_consensus.errors import ApplyFailed
from zlayer_consensus.node._execution import _timers
from zlayer_consensus.raft import EntryKind
from zlayer_consensus.storage import ApplyContext, FunctionStateMachine
from zlayer_consensus.testing import StateMachineContract


def function_machine(next_timer: Any = next_alarm, on_timer: Any = ring) -> MemStateMachine:
    return MemStateMachine(FunctionStateMachine(dict[str, int](), set_alarm, next_timer=next_timer, on_timer=on_timer))


def timer_entries(node: ConsensusNode) -> list[int]:
    """Return the cluster times of the timer entries in a node's log."""
    core = parts(node).core
    entries = core.entries(1, core.last.index, 1 << 30)
    assert entries is not None and len(entries) == core.last.index
    return [entry.elapsed_ms for entry in entries if entry.kind == EntryKind.TIMER]


class TimersTestCase(SynchronousTestCase):
    def start_cluster(self, make: Callable[[], MemStateMachine] = function_machine, **settings: Any) -> ConsensusNode:
        self.cluster = cluster = NodeCluster(self, **settings)
        cluster.make_machine = make
        leader = cluster.bootstrap(1, 2, 3)
        self.fired: dict[int, list[TimerFired]] = {}
        for node in cluster.nodes.values():
            self.watch(node)
        return leader

    def watch(self, node: ConsensusNode) -> None:
        fired = self.fired[node.node_id] = []
        node.on_state_change(lambda change: fired.append(change) if isinstance(change, TimerFired) else None)

    def set(self, name: str, ms: int | None) -> float:
        """Set an alarm; return when that was proposed."""
        leader = self.cluster.leader()
        now = self.cluster.clock.seconds()
        self.cluster.result(leader.propose([name, ms]))
        return now

    def until_none_left(self) -> float:
        self.cluster.until(lambda: not self.cluster.leader().machine.state, 120)
        return self.cluster.clock.seconds()


class TimerFiringTests(TimersTestCase):
    def test_timer_of_function_application_fires_in_idle_cluster(self) -> None:
        self.assert_fires_in_idle_cluster(self.start_cluster(digest_interval=0))  # a digest would add an entry

    def test_timer_of_state_machine_class_fires_in_idle_cluster(self) -> None:
        self.assert_fires_in_idle_cluster(self.start_cluster(lambda: MemStateMachine(Alarms())))

    def assert_fires_in_idle_cluster(self, leader: ConsensusNode) -> None:
        started = self.set("a", 700)
        # Cluster time is rounded to a millisecond. The entry then needs a moment to be committed.
        self.assertTrue(0.699 <= self.until_none_left() - started < 0.75)
        self.cluster.settle()
        last = leader.metrics().last.index
        self.assertEqual(list(self.fired.values()), [[TimerFired(last, "a")]] * 3)
        self.assertEqual(len(timer_entries(leader)), 1)
        self.cluster.run(20.0, step=0.1)
        self.assertEqual(leader.metrics().last.index, last, "without a timer, an idle cluster writes nothing")

    def test_earlier_timer_fires_first_even_if_set_later(self) -> None:
        self.start_cluster()
        self.set("late", 60_000)
        self.cluster.run(0.1)
        self.set("early", 100)
        self.cluster.run(0.2)
        self.assertEqual([each.result for each in self.fired[1]], ["early"])

    def test_due_timer_does_not_fire_if_next_command_clears_it(self) -> None:
        """Only a timer entry fires a timer, and the leader writes none for a timer that has been cleared."""
        leader = self.start_cluster()
        self.cluster.result(propose_all(leader, [["a", 0], ["a", None]]))
        self.cluster.run(1.0)
        self.assertEqual((self.fired[leader.node_id], timer_entries(leader)), ([], []))

    def test_timer_renewed_before_timer_entry_is_applied_does_not_fire(self) -> None:
        leader = self.start_cluster()
        self.set("a", 100)
        self.cluster.run(0.05)
        self.cluster.network.default.delay = (0.2, 0.2)
        self.set("a", 60_000)
        self.cluster.settle()
        self.assertEqual((len(timer_entries(leader)), self.fired[leader.node_id]), (1, []))

    def test_many_due_timers_fire_in_order_at_limited_rate(self) -> None:
        leader = self.start_cluster()
        self.cluster.network.default.delay = (0.0, 0.0)
        self.cluster.result(propose_all(leader, [[f"{n:02}", 100] for n in range(50)]))
        self.until_none_left()
        self.assertEqual([each.result for each in self.fired[leader.node_id]], [f"{n:02}" for n in range(50)])
        times = timer_entries(leader)
        self.assertGreaterEqual(min(b - a for a, b in pairwise(times)), 9)  # 10 ms, less the rounding
        self.assertEqual(failing_tasks(leader), {})

    def test_busy_leader_does_not_call_next_timer_after_every_entry(self) -> None:
        asked: list[None] = []
        leader = self.start_cluster(lambda: function_machine(next_timer=lambda _: asked.append(None)))
        self.cluster.network.default.delay, self.cluster.step = (0.0, 0.0), 0.0001
        for _ in range(50):
            self.cluster.result(leader.propose(["a", None]))
        self.assertLessEqual(len(asked), 2)


class ClusterFaultTests(TimersTestCase):
    """Timers during elections, partitions and full disks."""

    @pytest.mark.slow
    def test_elections_delay_timer_by_only_a_few_seconds(self) -> None:
        """The leader records the elapsed time regularly. Otherwise each new leader would restart the 30 seconds."""
        self.start_cluster()
        started = self.set("a", 30_000)
        for _ in range(2):
            self.cluster.run(11.0, step=0.05)
            self.cluster.result(self.cluster.leader().transfer_leadership())
        # The time is recorded every 3 s. So each of the two transfers loses 3 s at most, and ten entries record it.
        self.assertTrue(30 <= self.until_none_left() - started < 37)
        self.assertLessEqual(len(timer_entries(self.cluster.leader())), 11)

    def test_timer_fires_despite_frequent_elections(self) -> None:
        self.start_cluster()
        self.set("a", 10_000)
        for _ in range(9):
            self.cluster.run(2.0, step=0.05)
            self.cluster.result(self.cluster.leader().transfer_leadership())
        self.assertEqual([len(fired) for fired in self.fired.values()], [1, 1, 1])

    def test_leader_without_quorum_appends_only_one_timer_entry(self) -> None:
        leader = self.start_cluster()
        self.set("a", 100)
        self.cluster.settle()
        self.cluster.isolate(leader)
        self.cluster.run(10.0)
        self.assertEqual((len(timer_entries(leader)), self.fired[leader.node_id]), (1, []))
        self.cluster.network.heal()
        self.cluster.until(lambda: all(self.fired.values()))
        self.assertEqual(self.fired[1], self.fired[2])
        self.assertEqual(self.fired[1], self.fired[3])

    @pytest.mark.slow
    def test_timer_restored_from_snapshot_fires_on_new_leader(self) -> None:
        leader = self.start_cluster(max_in_snapshot_log_to_keep=0)
        self.set("a", 20_000)
        self.cluster.result(leader.snapshot())
        node = self.cluster.make(4)
        self.cluster.result(leader.add_voter(4, self.cluster.address(4)))
        self.assertIsNotNone(node.metrics().snapshot)
        self.watch(node)
        self.cluster.result(leader.transfer_leadership(4))
        self.until_none_left()
        self.assertEqual([each.result for each in self.fired[4]], ["a"])

    def test_timer_fires_at_a_leader_whose_log_was_longer_in_an_earlier_term(self) -> None:
        old = self.start_cluster()
        self.set("a", 200)
        self.cluster.isolate(old)
        lost = propose_all(old, [["b", None]] * 20, retry=False, timeout=1)
        self.cluster.result(lost)
        self.assertEqual(len(timer_entries(old)), 1)

        new = self.cluster.leader([node.node_id for node in self.cluster.nodes.values() if node is not old])
        self.cluster.network.heal()
        self.cluster.settle()
        self.cluster.result(new.transfer_leadership(old.node_id))
        self.set("c", 200)
        self.cluster.run(0.5)
        self.assertEqual([each.result for each in self.fired[old.node_id]], ["a", "c"])

    def test_timer_fires_after_failed_leadership_transfer(self) -> None:
        leader = self.start_cluster()
        target = self.cluster.followers()[0]
        self.set("a", 200)
        self.cluster.isolate(target)
        self.cluster.error(leader.transfer_leadership(target.node_id))
        self.until_none_left()
        self.assertTrue(leader.is_leader)

    @pytest.mark.slow
    def test_timers_are_paused_while_disks_are_full(self) -> None:
        leader = self.start_cluster()
        self.set("a", 2000)
        last = leader.metrics().last
        for node in (*self.cluster.followers(), leader):  # the leader last, or it would transfer leadership
            self.patch(parts(node).space, "_is_short", lambda *_: True)
            parts(node).driver.disk_full(True)
            self.cluster.run(0.6)
        self.cluster.run(5.0)
        self.assertEqual(leader.metrics().last, last)
        for node in self.cluster.nodes.values():
            self.patch(parts(node).space, "_is_short", lambda *_: False)
            parts(node).driver.disk_full(False)
        self.until_none_left()


class ApplicationMistakeTests(TimersTestCase):
    """Mistakes in an application's ``next_timer`` and ``on_timer``."""

    @pytest.mark.slow
    def test_timer_that_stays_due_is_reported(self) -> None:
        lines, leader = log_lines(self), self.start_cluster(lambda: function_machine(on_timer=lambda *_: None))
        started = self.set("a", 0)
        self.cluster.until(lambda: bool(failing_tasks(leader)))
        self.assertIn("on_timer must remove", failing_tasks(leader)["running timers"])
        self.cluster.run(1.0)
        # The leader appends at most one such entry in 10 ms.
        self.assertLessEqual(len(timer_entries(leader)), 100 * (self.cluster.clock.seconds() - started))
        self.assertEqual(len([line for line in lines if line.startswith("error") and "is still due" in line]), 1)
        self.set("a", None)
        self.cluster.until(lambda: not failing_tasks(leader), 1.0)

    def test_timer_that_is_rescheduled_with_no_delay_is_reported(self) -> None:
        self.patch(_timers, "_STUCK_AFTER", 10)
        leader = self.start_cluster(
            lambda: function_machine(on_timer=lambda state, context: set_alarm(state, ["a", 0], context))
        )
        self.set("a", 0)
        self.cluster.until(lambda: "running timers" in failing_tasks(leader))

    def test_backlog_of_due_timers_is_not_reported_as_stuck(self) -> None:
        self.patch(_timers, "_STUCK_AFTER", 10)
        lines, leader = log_lines(self), self.start_cluster()
        self.cluster.result(propose_all(leader, [[str(n), n] for n in range(30)]))
        self.until_none_left()
        self.assertEqual([line for line in lines if "is still due" in line], [])

    def test_invalid_next_timer_result_is_reported_on_leader_only(self) -> None:
        """The invalid result never reaches the log, so no node has to stop."""
        leader = self.start_cluster(
            lambda: function_machine(next_timer=lambda alarms: "soon" if "a" in alarms else None)
        )
        self.set("a", 0)
        self.cluster.run(1.0)
        self.assertIn("TypeError", failing_tasks(leader)["running timers"])
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)
        self.cluster.result(leader.transfer_leadership())
        self.cluster.run(1.0)
        self.assertEqual(failing_tasks(leader), {})
        self.assertIn("running timers", failing_tasks(self.cluster.leader()))
        self.flushLoggedErrors(TypeError)

    def test_timer_fires_if_next_timer_returns_a_decimal(self) -> None:
        self.start_cluster(
            lambda: function_machine(next_timer=lambda alarms: Decimal(alarms["a"]) if "a" in alarms else None)
        )
        self.set("a", 500)
        self.cluster.until(lambda: all(self.fired.values()), 2.0)

    def test_exception_in_on_timer_stops_node(self) -> None:
        def refuse(_alarms: object, _context: ApplyContext) -> None:
            raise DomainError("no", "there is nobody to refuse")

        leader = self.start_cluster(lambda: function_machine(on_timer=refuse))
        self.set("a", 0)
        cause = self.cluster.result(leader.when_stopped())
        assert isinstance(cause, ApplyFailed)
        self.assertEqual((cause.command, cause.index), ("a timer", leader.metrics().last_applied + 1))
        self.cluster.close()
        self.assertTrue(self.flushLoggedErrors(DomainError))

    def test_incomplete_timer_configuration_is_refused(self) -> None:
        @implementer_only(IStateMachine)
        class Undeclared(Alarms):
            pass

        class WithoutContext(Alarms):
            def on_timer(self) -> None:  # type: ignore[override]  # the mistake
                pass

        async def coroutine(_alarms: object, _context: object) -> None:
            pass

        store: Any = MemStateMachine
        for make, text in (
            (lambda: function_machine(on_timer=None), "on_timer must be a function of (state, context)"),
            (lambda: function_machine(next_timer=None), "next_timer must be a function of (state)"),
            (lambda: function_machine(on_timer=next_alarm), "not <function next_alarm"),
            (lambda: function_machine(on_timer=coroutine), "not a coroutine"),
            (lambda: store(Undeclared()), "add IStateTimers"),
            (lambda: store(WithoutContext()), "on_timer(context)"),
        ):
            self.assertIn(text, str(self.assertRaises(TypeError, make)))


class ContractTests(StateMachineContract, SynchronousTestCase):
    def make_machine(self) -> IStateMachine:
        return function_machine().reopened().machine

    def commands(self) -> list[Any]:
        return [["a", 500], ["b", 100], ["c", 900], ["b", None]]
