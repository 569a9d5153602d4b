"""The timers of a node."""

from __future__ import annotations

from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.node._base._clock import NodeClock, Timer


class TimerTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.host = Clock()
        self.errors: list[Exception] = []
        self.clock = NodeClock(self.host, lambda _what, error: self.errors.append(error))
        self.fired: list[float] = []
        self.timer = Timer(self.clock, lambda: self.fired.append(self.host.seconds()))

    def test_starting_a_timer_again_replaces_its_scheduled_time(self) -> None:
        self.timer.start(1)
        self.timer.start(3)
        self.host.pump([1] * 4)
        self.assertEqual((self.fired, self.timer.active()), ([3], False))

    def test_timer_start_by_keeps_the_earliest_requested_time(self) -> None:
        for at in (3, 2, 4):
            self.timer.start_by(at)
        self.host.pump([1] * 5)
        self.timer.start_by(6)
        self.host.advance(1)
        self.assertEqual(self.fired, [2, 6])

    def test_cancelled_timer_can_be_cancelled_or_started_again(self) -> None:
        self.timer.start(1)
        self.timer.cancel()
        self.timer.cancel()
        self.timer.start_by(2)
        self.host.pump([1] * 3)
        self.assertEqual(self.fired, [2])

    def test_stop_cancels_all_timers_and_ignores_later_ones(self) -> None:
        self.timer.start(1)
        self.clock.callLater(1, self.fired.append, -1)
        self.clock.stop()
        self.timer.start(0)
        self.assertEqual((self.host.getDelayedCalls(), self.timer.active()), ([], False))

    def test_exception_in_timer_is_passed_to_the_error_callback(self) -> None:
        self.clock.callLater(1, divmod, 1, 0)
        self.host.advance(1)
        self.assertEqual([type(error) for error in self.errors], [ZeroDivisionError])
