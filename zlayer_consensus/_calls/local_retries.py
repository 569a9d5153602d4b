"""Repeating a call to a node in the same process, on a clock of Twisted."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Awaitable, Callable
from typing import TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from ..errors import ConsensusError, NodeStopped
from .retries import SILENCE_TIMEOUT, is_temporary, retry_delays

_T = TypeVar("_T")


async def retry(
    clock: IReactorTime,
    sleep: Callable[[float], Awaitable[object]],
    attempt: Callable[[float], Awaitable[_T]],
    timeout: float,
    silence: float | None = None,
) -> _T:
    """Repeat an attempt, which takes a timeout, until it succeeds, is refused, or the time is over.

    :param sleep: pauses between attempts, and fails if there must be no further one.
    :param silence: the timeout of the first attempt, if it is not the usual one.
    """
    end = clock.seconds() + timeout
    limit = silence or SILENCE_TIMEOUT
    delays = retry_delays()
    while True:
        started = clock.seconds()
        try:
            return await attempt(max(0.001, min(limit, end - started)))
        except ConsensusError as error:
            pause = next(delays)
            may_succeed_later = is_temporary(error) and not isinstance(error, NodeStopped)
            if not may_succeed_later or clock.seconds() + pause >= end:
                raise

        limit = max(limit, 2 * (clock.seconds() - started))  # the cluster may only be slow
        await sleep(pause)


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
