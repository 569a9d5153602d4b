"""Measures the delays of the event loop. Whatever causes them, they delay every heartbeat."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from twisted.internet.interfaces import IReactorTime

from ...status import LoopStatus

STALL_SECONDS = 0.05
"""A longer delay counts as a stall. Nothing may block the loop for longer."""
_IDLE_INTERVAL = 0.25
"""Seconds from one call to the next while the loop is idle, because every call wakes the processor."""
_IDLE_SHARE = 0.1
"""The loop is idle if its thread has worked for a smaller share of the time since the last call."""
_PERIOD_SECONDS = 5
_PERIODS = 12
"""The longest recent delay is that of the last ``_PERIODS`` periods of ``_PERIOD_SECONDS`` each."""


class LoopProbe:
    """Schedules a call at regular intervals, and measures how late it comes.

    If something blocks the loop, the measured delay is at most the true one, and at least that minus the interval.
    While the loop is idle, the interval is at least 250 ms.

    :param clock: monotonic time.
    :param work: returns the CPU time that the loop's thread has used. It distinguishes the loop's own work from delays
        that other threads and processes cause. If it is None, the probe cannot see that the loop is idle, and so always
        uses ``interval``.
    :param interval: seconds from one call to the next while the loop is busy; 0 turns the probe off.
    """

    def __init__(self, clock: IReactorTime, work: Callable[[], float] | None, interval: float) -> None:
        self._clock = clock
        self._work = work
        self._interval = interval
        self._pause = interval
        """Seconds from the last call to the next."""
        self.due = 0.0
        """When the next call is due."""
        self._longest = 0.0
        self._longest_work = 0.0
        self._cpu_seconds = 0.0
        """The result of ``work`` at the last call."""
        self._stalls = 0
        self._own_stalls = 0
        """How often the loop's own work took longer than ``STALL_SECONDS``."""
        self._recent: deque[tuple[int, float]] = deque(maxlen=_PERIODS)
        """The number and the longest delay of each recent period in which there was a call, oldest first."""

    def start(self) -> None:
        """Start measuring. It goes on for as long as the clock runs timers."""
        if self._interval > 0:
            if self._work is not None:
                self._cpu_seconds = self._work()
            self._schedule()

    def metrics(self) -> LoopStatus | None:
        """Return the measured delays, or None if the probe is off."""
        if self._interval <= 0:
            return None

        first = self._clock.seconds() // _PERIOD_SECONDS - _PERIODS
        recent = max((late for period, late in self._recent if period > first), default=0.0)
        return LoopStatus(self._interval, self._longest, recent, self._stalls, self._longest_work, self._own_stalls)

    def _schedule(self) -> None:
        self.due = self._clock.seconds() + self._pause
        self._clock.callLater(self._pause, self._measure)

    def _measure(self) -> None:
        now = self._clock.seconds()
        # Never negative: a reactor whose timers follow the wall clock may call early.
        late = max(0.0, now - self.due)
        if late > self._longest:
            self._longest = late
        if late > STALL_SECONDS:
            self._stalls += 1

        if self._work is not None:
            self._measure_work(self._work())
        self._record_recent(now, late)
        self._schedule()

    def _measure_work(self, cpu_seconds: float) -> None:
        """Record how long the loop has worked since the last call, and choose the pause before the next call."""
        took = cpu_seconds - self._cpu_seconds
        self._cpu_seconds = cpu_seconds
        is_idle = took < _IDLE_SHARE * self._pause

        # An idle loop is probed less often. The work in that extra time may have been many short turns, and no stall.
        took -= self._pause - self._interval
        self._longest_work = max(self._longest_work, took)
        if took > STALL_SECONDS:
            self._own_stalls += 1

        if is_idle:
            self._pause = max(self._interval, _IDLE_INTERVAL)
        else:
            self._pause = self._interval

    def _record_recent(self, now: float, late: float) -> None:
        period = int(now // _PERIOD_SECONDS)
        recent = self._recent
        if not recent or recent[-1][0] != period:
            recent.append((period, late))
        elif late > recent[-1][1]:
            recent[-1] = (period, late)
