"""Tests for admission control, which limits callers' time per reactor iteration, request slots and memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.task import Clock
from twisted.logger import Logger, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.turns import turn
from zlayer_consensus._access.admission import Admission, RefusalLog, RequestKind, TimeBudget, in_turns
from zlayer_consensus.errors import Overloaded


class TimeBudgetTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.budget = TimeBudget(self.clock, 0.01)
        self.done: list[str] = []

    def make_work(self, name: str, seconds: float = 0.003) -> Callable[[], None]:
        def work() -> None:
            self.clock.rightNow += seconds
            self.done.append(name)

        return work

    def submit(self, name: str, seconds: float = 0.003, urgent: bool = False) -> None:
        """Submit work as a listener does: run it at once if the budget allows, and queue it otherwise."""
        work = self.make_work(name, seconds)
        if self.budget.may_start(urgent):
            work()
        else:
            self.budget.later(work, urgent)

    def test_each_reactor_turn_runs_work_only_until_its_time_budget_is_spent(self) -> None:
        for number in range(100):
            self.submit(str(number))
        self.assertEqual(len(self.done), 4)
        for turns in range(2, 26):
            started = self.clock.seconds()
            turn(self.clock)
            self.assertEqual(len(self.done), 4 * turns)
            self.assertLess(self.clock.seconds() - started, 0.013)
        self.assertEqual(self.done, [str(number) for number in range(100)])

    def test_timers_run_between_batches_of_queued_work(self) -> None:
        """A heartbeat that is due is delayed by at most one budget plus one work item."""
        for number in range(100):
            self.submit(str(number))
        heartbeats: list[float] = []
        self.clock.callLater(0, lambda: heartbeats.append(self.clock.seconds()))
        turn(self.clock)
        self.assertEqual(len(heartbeats), 1)
        self.assertLess(heartbeats[0], 0.026)

    def test_work_exceeding_the_time_budget_gets_a_reactor_turn_of_its_own(self) -> None:
        for number in range(3):
            self.submit(str(number), 1.0)
        for done in (1, 2, 3):
            self.assertEqual(len(self.done), done)
            turn(self.clock)

    def test_urgent_work_runs_before_ordinary_work_in_the_queue(self) -> None:
        for number in range(6):
            self.submit(f"read {number}", 0.01)
        for number in range(2):
            self.submit(f"probe {number}", 0.01, urgent=True)
        for _ in range(8):
            turn(self.clock)
        self.assertEqual(self.done[:2], ["read 0", "probe 0"])
        self.assertEqual(self.done[2:4], ["probe 1", "read 1"])

    def test_callers_are_served_round_robin(self) -> None:
        """One caller's request does not have to wait for all the requests of another caller."""
        for caller, count in (("a", 100), ("b", 2), ("c", 1)):
            for number in range(count):
                self.budget.later(self.make_work(f"{caller}{number}", 0.01), caller=caller)
        for _ in range(7):
            turn(self.clock)
        self.assertEqual(self.done, ["a0", "b0", "c0", "a1", "b1", "a2", "a3"])

    def test_new_urgent_work_runs_ahead_of_queued_work(self) -> None:
        for number in range(6):
            self.submit(f"read {number}")
        turn(self.clock)
        self.submit("more", urgent=True)
        self.assertIn("more", self.done)

    def test_new_work_cannot_overtake_queued_work_of_the_same_priority(self) -> None:
        self.budget.later(self.make_work("first"))
        self.assertFalse(self.budget.may_start())
        self.assertTrue(self.budget.may_start(urgent=True))

    def test_work_that_queues_more_work_does_not_starve_the_reactor(self) -> None:
        """Work that is queued by other work waits for the next reactor turn, even if the clock does not advance."""

        def again() -> None:
            self.done.append("x")
            self.budget.later(again)

        self.budget.later(again)
        for number in range(1, 4):
            turn(self.clock)
            self.assertEqual(len(self.done), number)

    def test_cleanup_is_spread_over_turns_ahead_of_queued_work_even_if_it_is_cancelled(self) -> None:
        for _ in range(100):
            self.budget.later(self.make_work("other", 0.01), caller="anna")
        cleanup = in_turns(self.budget, range(12), lambda _: self.make_work("cleanup")(), "anna")
        cleanup.cancel()
        self.failureResultOf(cleanup)
        for count in (4, 8, 12):
            self.assertEqual(self.done, ["cleanup"] * count)
            turn(self.clock)

    def test_no_timer_is_left_when_the_queue_is_empty(self) -> None:
        self.submit("one")
        turn(self.clock)
        self.assertEqual(self.clock.getDelayedCalls(), [])


class Caller:
    """Counts how often it was forced to release its memory."""

    lost = 0

    def forfeit(self) -> None:
        self.lost += 1


class AdmissionTests(SynchronousTestCase):
    def setUp(self) -> None:
        slots = {RequestKind.DATA: 3, RequestKind.WATCH: 2, RequestKind.ADMINISTRATION: 1}
        self.admission = Admission(TimeBudget(Clock()), slots, memory=100)

    def enter(self, kind: RequestKind, client: str = "anna") -> bool:
        try:
            self.admission.enter(kind, client)
        except Overloaded:
            return False
        return True

    def test_each_kind_of_request_has_its_own_concurrency_limit(self) -> None:
        self.assertEqual([self.enter(RequestKind.DATA) for _ in range(5)], [True] * 3 + [False] * 2)
        self.assertEqual([self.enter(RequestKind.ADMINISTRATION) for _ in range(2)], [True, False])
        self.assertTrue(all(self.enter(RequestKind.PROBE) for _ in range(1000)))
        self.assertEqual(self.admission.refused, 3)
        self.admission.leave(RequestKind.DATA, "anna")
        self.assertTrue(self.enter(RequestKind.DATA))

    def test_watch_that_finds_no_slot_for_data_takes_none_for_watches(self) -> None:
        self.assertTrue(all(self.enter(RequestKind.DATA, client) for client in ("anna", "bob", "bob")))
        self.assertFalse(self.enter(RequestKind.WATCH))
        self.assertEqual(self.admission.usage(RequestKind.WATCH), "0 of 2 possible watches")
        self.assertIn("3 of 3 possible requests for data; the client bob has the most, 2", self.admission.shortage(1))

    def test_request_for_data_can_count_as_a_watch_without_a_second_slot_for_data(self) -> None:
        self.enter(RequestKind.DATA)
        with self.admission.slot(RequestKind.WATCH, "anna"):
            self.assertEqual([self.admission.free_slots(RequestKind[name]) for name in ("DATA", "WATCH")], [2, 1])
        self.assertEqual(self.admission.free_slots(RequestKind.WATCH), 2)

    def test_oldest_buffer_is_evicted_when_the_memory_limit_is_reached(self) -> None:
        callers = [Caller() for _ in range(15)]
        for caller in callers:
            self.admission.keep(caller, 10)
            self.assertLessEqual(self.admission.kept, 100)
        self.assertEqual([caller.lost for caller in callers], [1] * 5 + [0] * 10)
        self.admission.keep(callers[0], 20)
        self.assertEqual([caller.lost for caller in callers], [1] * 7 + [0] * 8)
        for caller in callers:
            self.admission.keep(caller, 0)
        self.assertEqual(self.admission.kept, 0)

    def test_request_for_more_than_the_total_memory_is_refused(self) -> None:
        caller = Caller()
        self.admission.keep(caller, 101)
        self.assertEqual((caller.lost, self.admission.kept), (1, 0))


class RefusalLogTests(SynchronousTestCase):
    def test_repeated_refusal_is_logged_at_growing_intervals(self) -> None:
        """A member that has lost its data refuses several messages a second until an operator intervenes."""
        clock, lines = Clock(), list[tuple[float, str]]()

        def note(event: dict[str, Any]) -> None:
            lines.append((clock.seconds(), formatEvent(event)))

        refusals = RefusalLog(Logger(observer=note), clock.seconds)  # type: ignore[arg-type]  # a plain function works
        for _ in range(100):
            refusals.log("refused: {reason}", reason="no data")
            clock.advance(1.0)
        self.assertEqual([at for at, _ in lines], [0, 10, 30, 70])
        self.assertEqual(lines[1][1], "refused: no data (9 more since the last such line)")
        refusals.log("refused: {reason}", reason="no token")
        self.assertEqual(lines[-1], (100, "refused: no token (29 more since the last such line)"))


class BufferEvictionTests(SynchronousTestCase):
    """Which buffers are evicted when small and large ones together exceed the memory limit."""

    def setUp(self) -> None:
        self.admission = Admission(TimeBudget(Clock()), {}, 1 << 20)
        self.lost: list[int] = []

    def hold(self, *sizes: int) -> None:
        lost = self.lost

        class Buffer:
            def __init__(self, size: int) -> None:
                self.size = size

            def forfeit(self) -> None:
                lost.append(self.size)

        for size in sizes:
            self.admission.keep(Buffer(size), size)

    def test_large_buffers_are_evicted_before_an_older_small_one(self) -> None:
        """An ordinary request that waits for its turn must not be lost to a few large, unread responses."""
        self.hold(1000, 600_000, 600_001, 600_002)
        self.assertEqual((self.lost, self.admission.kept), ([600_000, 600_001], 601_002))

    def test_small_buffers_are_evicted_for_a_large_one_if_they_take_over_half_the_memory(self) -> None:
        self.hold(*[1000] * 1000, 400_000)
        self.assertEqual(set(self.lost), {1000})
