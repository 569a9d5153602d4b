"""Simulated time: one timeline with all events, and a clock for each process."""

from __future__ import annotations

import heapq
import math
from collections.abc import Callable
from typing import Any

from twisted.internet.error import AlreadyCalled, AlreadyCancelled
from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer


@implementer(IDelayedCall)
class Timer:
    """A call that is due at some time on the timeline. It may belong to a process."""

    __slots__ = ("_call", "_clock", "_due", "_state", "_timeline")

    def __init__(
        self, timeline: Timeline, clock: ProcessClock | None, due: float, call: Callable[[], object] | None
    ) -> None:
        self._timeline = timeline
        self._clock = clock
        self._due = due
        self._call = call
        self._state = "active"

    def active(self) -> bool:
        """See ``IDelayedCall``."""
        return self._state == "active"

    def cancel(self) -> None:
        """See ``IDelayedCall``."""
        # The timers of a dead process are dropped, but its coroutines may still cancel them when they are collected.
        if self._clock is None or not self._clock.dead:
            self._check()
        self._state = "cancelled"
        self._call = None

    def getTime(self) -> float:
        """Return when the call is due, by the clock that it was set on."""
        return self._due if self._clock is None else self._clock.local(self._due)

    def delay(self, secondsLater: float) -> None:
        """See ``IDelayedCall``."""
        self._move(self._due + self._world(secondsLater))

    def reset(self, secondsFromNow: float) -> None:
        """See ``IDelayedCall``."""
        self._move(self._timeline.now + self._world(secondsFromNow))

    def _world(self, seconds: float) -> float:
        return seconds if self._clock is None else seconds / self._clock.rate

    def _move(self, due: float) -> None:
        self._check()
        self._due = due
        self._timeline.push(due, self)

    def _check(self) -> None:
        if self._state == "called":
            raise AlreadyCalled
        if self._state == "cancelled":
            raise AlreadyCancelled


class Timeline:
    """The simulated time, in seconds, and all events that are due. Events at equal times keep their order."""

    def __init__(self) -> None:
        self.now = 0.0
        self.events = 0
        """How many events have happened."""
        self.current: ProcessClock | None = None
        """The clock of the process in which the current event happens."""
        self.interrupted = False
        """Whether the run was interrupted: the next event does not happen then."""
        self.after: Callable[[ProcessClock], object] = lambda _: None
        """Called after each event in a process."""
        self._heap: list[tuple[float, int, Timer]] = []
        self._number = 0

    @property
    def node_id(self) -> int:
        """The id of the node in whose process the current event happens, or 0."""
        return 0 if self.current is None or self.current.dead else self.current.node_id

    def later(self, delay: float, call: Callable[..., object], *args: Any) -> Timer:
        """Call a function after ``delay`` seconds, independently of all processes."""
        due = self.now + delay
        timer = Timer(self, None, due, (lambda: call(*args)) if args else call)
        self.push(due, timer)
        return timer

    def push(self, due: float, timer: Timer) -> None:
        """Queue a timer to be checked at the time ``due``."""
        self._number += 1
        heapq.heappush(self._heap, (due, self._number, timer))

    def run(self, end: float, until: Callable[[], bool] | None = None, every: float = 0.1) -> bool:
        """Let time pass up to ``end``, or until a condition holds.

        :param until: the condition.
        :param every: the interval in seconds at which the condition is checked.
        :return: whether the condition holds.
        """
        heap = self._heap
        ask_at = self.now
        while heap:
            if self.interrupted:
                raise KeyboardInterrupt
            due, _, timer = heap[0]
            if due > end:
                break
            if until is not None and due >= ask_at:
                self.now = max(self.now, min(due, ask_at))
                if until():
                    return True
                ask_at = self.now + every
            heapq.heappop(heap)
            if timer._state != "active" or timer._due > due:
                continue
            self.now = max(self.now, due)
            self._fire(timer)
        self.now = max(self.now, end)
        return until is not None and until()

    def _fire(self, timer: Timer) -> None:
        call = timer._call
        clock = timer._clock
        assert call is not None
        if clock is None:
            timer._state = "called"
            timer._call = None
            self.events += 1
            call()
        elif clock.dead:
            timer._state = "cancelled"
            timer._call = None
        elif clock.timers_from > self.now:
            timer._due = clock.timers_from
            self.push(timer._due, timer)
        else:
            timer._state = "called"
            timer._call = None
            clock.enter(call)


@implementer(IReactorTime)
class ProcessClock:
    """The monotonic clock of a process. It may drift, and makes no calls while the process is paused or dead.

    :param node_id: the node that runs in the process, or 0.
    :param rate: how many of its seconds pass in a simulated second.
    :param start: the time that it shows at first.
    :param jitter: draws the extra delay in seconds for an event that arrived during a pause. This puts such events into
        a random order.
    """

    def __init__(
        self,
        timeline: Timeline,
        *,
        node_id: int = 0,
        rate: float = 1.0,
        start: float = 0.0,
        jitter: Callable[[], float] = float,
    ) -> None:
        self.node_id = node_id
        self.rate = rate
        self.dead = False
        self.paused_until = self.timers_from = 0.0
        self._timeline = timeline
        self._jitter = jitter
        self._start = start
        self._birth = timeline.now

    def local(self, time: float) -> float:
        """Return the time that this clock shows at a time on the timeline."""
        return self._start + (time - self._birth) * self.rate

    def seconds(self) -> float:
        """See ``IReactorTime``."""
        return self._start + (self._timeline.now - self._birth) * self.rate

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kw: object) -> Timer:
        """See ``IReactorTime``."""
        timeline = self._timeline
        due = timeline.now + delay / self.rate
        if delay > 0 and due <= timeline.now:
            due = math.nextafter(timeline.now, math.inf)  # even the shortest delay takes time
        timer = Timer(timeline, self, due, (lambda: callable(*args, **kw)) if args or kw else callable)
        if not self.dead:
            timeline.push(due, timer)
        return timer

    def pause(self, until: float, timers_late: float = 0.0) -> None:
        """Pause the process until a time on the timeline, unless it is paused for longer already.

        :param timers_late: how many seconds after the pause its overdue timers are called. A reactor that was paused in
            ``poll`` handles its sockets before its timers.
        """
        if until > self.paused_until:
            self.paused_until = until
            self.timers_from = until + timers_late

    def change_rate(self, rate: float) -> None:
        """Run faster or slower from now on. This clock's current time and the due times of its timers do not change."""
        timeline = self._timeline
        now = self._timeline.now
        for timer in dict.fromkeys(timer for _, _, timer in timeline._heap if timer._clock is self and timer.active()):
            left = timer._due - now
            # Only the last entry of a timer in the queue counts. A timer that waits for the end of a pause is overdue.
            if left > 0 and timer._due != self.timers_from:
                timer._due = now + left * self.rate / rate
                timeline.push(timer._due, timer)
        self._start = self.seconds()
        self._birth = now
        self.rate = rate

    def leap(self, seconds: float) -> None:
        """Jump forward by ``seconds``, as after a suspend. Timers within that period become due now."""
        now = self._timeline.now
        for timer in dict.fromkeys(timer for _, _, timer in self._timeline._heap if timer._clock is self):
            if timer.active() and timer._due > now:
                timer._due = max(now, timer._due - seconds / self.rate)
                self._timeline.push(timer._due, timer)
        self._start += seconds

    def getDelayedCalls(self) -> list[IDelayedCall]:
        """See ``IReactorTime``."""
        return [timer for _, _, timer in self._timeline._heap if timer._clock is self and timer.active()]

    def enter(self, call: Callable[..., object], *args: Any) -> None:
        """Call a function inside this process: now, after its pause, or never if the process is dead."""
        timeline = self._timeline
        if self.dead:
            return
        if self.paused_until > timeline.now:
            timeline.later(self.paused_until - timeline.now + self._jitter(), self.enter, call, *args)
            return
        before = timeline.current
        timeline.current = self
        timeline.events += 1
        try:
            call(*args)
        finally:
            timeline.current = before
        timeline.after(self)
