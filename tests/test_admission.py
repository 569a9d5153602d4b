"""What callers may take from a node, for every protocol alike: time in a turn, places, memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.task import Clock
from twisted.logger import Logger, formatEvent
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.budget import turn
from zlayer_consensus.admission import Admission, Kind, RefusalLog, TimeBudget


class TurnsTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.budget = TimeBudget(self.clock, 0.01)
        self.done: list[str] = []

    def piece(self, name: str, seconds: float = 0.003) -> Callable[[], None]:
        def work() -> None:
            self.clock.rightNow += seconds
            self.done.append(name)

        return work

    def ask(self, name: str, seconds: float = 0.003, urgent: bool = False) -> None:
        """Do a piece of work as a listener does: at once if there is time."""
        work = self.piece(name, seconds)
        if self.budget.may_start(urgent):
            work()
        else:
            self.budget.later(work, urgent)

    def test_a_turn_is_over_after_its_budget(self) -> None:
        for number in range(100):
            self.ask(str(number))
        self.assertEqual(len(self.done), 4)
        for turns in range(2, 26):
            began = self.clock.seconds()
            turn(self.clock)
            self.assertEqual(len(self.done), 4 * turns)
            self.assertLess(self.clock.seconds() - began, 0.013)
        self.assertEqual(self.done, [str(number) for number in range(100)])

    def test_timers_come_between(self) -> None:
        """A heartbeat that is due waits for one budget and one piece of work."""
        for number in range(100):
            self.ask(str(number))
        beats: list[float] = []
        self.clock.callLater(0, lambda: beats.append(self.clock.seconds()))
        turn(self.clock)
        self.assertEqual(len(beats), 1)
        self.assertLess(beats[0], 0.026)

    def test_long_work_has_a_turn_for_itself(self) -> None:
        for number in range(3):
            self.ask(str(number), 1.0)
        for done in (1, 2, 3):
            self.assertEqual(len(self.done), done)
            turn(self.clock)

    def test_urgent_work_goes_first_and_leaves_time_for_the_rest(self) -> None:
        for number in range(6):
            self.ask(f"read {number}", 0.01)
        for number in range(2):
            self.ask(f"probe {number}", 0.01, urgent=True)
        for _ in range(8):
            turn(self.clock)
        self.assertEqual(self.done[:2], ["read 0", "probe 0"])
        self.assertEqual(self.done[2:4], ["probe 1", "read 1"])

    def test_callers_take_turns(self) -> None:
        """One request of a caller does not wait for all requests of another."""
        for caller, count in (("a", 100), ("b", 2), ("c", 1)):
            for number in range(count):
                self.budget.later(self.piece(f"{caller}{number}", 0.01), caller=caller)
        for _ in range(7):
            turn(self.clock)
        self.assertEqual(self.done, ["a0", "b0", "c0", "a1", "b1", "a2", "a3"])

    def test_urgent_work_overtakes_what_waits(self) -> None:
        for number in range(6):
            self.ask(f"read {number}")
        turn(self.clock)
        self.ask("more", urgent=True)
        self.assertIn("more", self.done)

    def test_nobody_overtakes_his_equals(self) -> None:
        self.budget.later(self.piece("first"))
        self.assertFalse(self.budget.may_start())
        self.assertTrue(self.budget.may_start(urgent=True))

    def test_work_that_begets_work_lets_the_loop_turn(self) -> None:
        """Also when the clock stands still, as in simulations."""

        def again() -> None:
            self.done.append("x")
            self.budget.later(again)

        self.budget.later(again)
        for number in range(1, 4):
            turn(self.clock)
            self.assertEqual(len(self.done), number)

    def test_nothing_remains_scheduled(self) -> None:
        self.ask("one")
        turn(self.clock)
        self.assertEqual(self.clock.getDelayedCalls(), [])


class Caller:
    """Counts how often it had to give up what was kept for it."""

    lost = 0

    def forfeit(self) -> None:
        self.lost += 1


class AdmissionTests(SynchronousTestCase):
    def setUp(self) -> None:
        places = {Kind.DATA: 3, Kind.ADMINISTRATION: 1}
        self.admission = Admission(TimeBudget(Clock()), places, memory=100)

    def test_each_kind_has_its_places(self) -> None:
        self.assertEqual([self.admission.enter(Kind.DATA) for _ in range(5)], [True] * 3 + [False] * 2)
        self.assertEqual([self.admission.enter(Kind.ADMINISTRATION) for _ in range(2)], [True, False])
        self.assertTrue(all(self.admission.enter(Kind.PROBE) for _ in range(1000)))
        self.assertEqual(self.admission.refused, 3)
        self.admission.leave(Kind.DATA)
        self.assertTrue(self.admission.enter(Kind.DATA))

    def test_who_has_kept_memory_for_the_longest_gives_it_up(self) -> None:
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

    def test_nobody_gets_more_than_all_there_is(self) -> None:
        caller = Caller()
        self.admission.keep(caller, 101)
        self.assertEqual((caller.lost, self.admission.kept), (1, 0))


class RefusalLogTests(SynchronousTestCase):
    def test_a_lasting_reason_is_logged_ever_more_rarely(self) -> None:
        """A member that has lost its data refuses several messages a second, for as long as nobody looks."""
        clock, lines = Clock(), list[tuple[float, str]]()

        def note(event: dict[str, Any]) -> None:
            lines.append((clock.seconds(), formatEvent(event)))

        refusals = RefusalLog(Logger(observer=note), clock.seconds)  # type: ignore[arg-type]  # as good as an interface
        for _ in range(100):
            refusals.log("refused: {reason}", reason="no data")
            clock.advance(1.0)
        self.assertEqual([at for at, _ in lines], [0, 10, 30, 70])
        self.assertEqual(lines[1][1], "refused: no data (9 more since the last such line)")
        refusals.log("refused: {reason}", reason="no token")
        self.assertEqual(lines[-1], (100, "refused: no token (29 more since the last such line)"))


class SmallHolderTests(SynchronousTestCase):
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

    def test_small_request_survives_large_responses(self) -> None:
        self.hold(1000, 600_000, 600_001, 600_002)
        self.assertEqual((self.lost, self.admission.kept), ([600_000, 600_001], 601_002))

    def test_many_small_ones_do_not_lock_out_a_large_one(self) -> None:
        self.hold(*[1000] * 1000, 400_000)
        self.assertEqual(set(self.lost), {1000})
