"""Waiting on a clock of Twisted."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime


class ClockTiming:
    """Time and waiters on a clock of Twisted; see :class:`~.waiting.Timing`."""

    def __init__(self, clock: IReactorTime) -> None:
        self.clock = clock
        self._woken: deque[Callable[[], object]] = deque()

    def seconds(self) -> float:
        """Return the time of the clock."""
        return self.clock.seconds()

    def waiter(self) -> _Waiter:
        """Return a waiter."""
        return _Waiter(self.clock, self._resume)

    def _resume(self, resume: Callable[[], object]) -> None:
        """Resume a coroutine now or, if others are being resumed, after them.

        Each of thousands of coroutines may wake the next one. Without the queue, that would overflow the stack.
        """
        self._woken.append(resume)
        if len(self._woken) == 1:
            while self._woken:
                try:
                    self._woken[0]()
                finally:
                    self._woken.popleft()


class _Waiter:
    def __init__(self, clock: IReactorTime, resume: Callable[[Callable[[], None]], None]) -> None:
        self._clock = clock
        self._resume = resume
        self._woken: Deferred[None] = Deferred()

    async def wait(self, seconds: float) -> None:
        timer = None
        if seconds != math.inf:
            timer = self._clock.callLater(max(0.0, seconds), self._fire)
        try:
            await self._woken
        finally:
            if timer is not None and timer.active():
                timer.cancel()

    def wake(self) -> None:
        self._resume(self._fire)

    def _fire(self) -> None:
        if not self._woken.called:
            self._woken.callback(None)
