"""Measures the delays of the event loop, which delay every heartbeat, whatever causes them."""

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


class LoopProbe:
    """Schedules a call at regular intervals, and measures how late it comes.

    If something blocks the loop, the measured delay is at most the true one, and at least that minus the interval.
    While the loop is idle, the interval is at least 250 ms.

    :param clock: monotonic time.
    :param work: returns the processor seconds that the loop's thread has used, to tell its own work from delays by
        other threads and processes; None if that is not measured. The interval is then always the same.
    :param interval: seconds from one call to the next while the loop is busy; 0 turns the probe off.
    """

    def __init__(self, clock: IReactorTime, work: Callable[[], float] | None, interval: float) -> None:
        self._clock = clock
        self._work = work
        self._interval = interval
        self._waits = interval
        """Seconds from the last call to the next."""
        self.due = 0.0
        """When the next call is due."""
        self._longest = 0.0
        self._longest_work = 0.0
        self._worked = 0.0
        self._stalls = self._own_stalls = 0
        self._recent: deque[tuple[int, float]] = deque(maxlen=_PERIODS)
        """The longest delay of each period in which there was a call, oldest first."""

    def start(self) -> None:
        """Start measuring. It goes on for as long as the clock runs timers."""
        if self._interval > 0:
            if self._work is not None:
                self._worked = self._work()
            self._ask()

    def metrics(self) -> LoopStatus | None:
        """Return the measured delays, or None if the probe is off."""
        if self._interval <= 0:
            return None
        first = self._clock.seconds() // _PERIOD_SECONDS - _PERIODS
        recent = max((late for period, late in self._recent if period > first), default=0.0)
        return LoopStatus(self._interval, self._longest, recent, self._stalls, self._longest_work, self._own_stalls)

    def _ask(self) -> None:
        self.due = self._clock.seconds() + self._waits
        self._clock.callLater(self._waits, self._turn)

    def _turn(self) -> None:
        now = self._clock.seconds()
        # Never negative: a reactor whose timers follow the wall clock may call early.
        late = max(0.0, now - self.due)
        if late > self._longest:
            self._longest = late
        if late > STALL_SECONDS:
            self._stalls += 1
        if self._work is not None:
            worked = self._work()
            took = worked - self._worked
            self._worked = worked
            idle = took < _IDLE_SHARE * self._waits
            # Work that fits into the longer interval of an idle loop may have been many short turns.
            took -= self._waits - self._interval
            self._longest_work = max(self._longest_work, took)
            self._own_stalls += took > STALL_SECONDS
            self._waits = max(self._interval, _IDLE_INTERVAL) if idle else self._interval
        period = int(now // _PERIOD_SECONDS)
        recent = self._recent
        if not recent or recent[-1][0] != period:
            recent.append((period, late))
        elif late > recent[-1][1]:
            recent[-1] = (period, late)
        self._ask()
