"""Deadlines of many waiting calls, with one timer for all of them."""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush
from itertools import count
from typing import Any, Protocol

from twisted.internet.interfaces import IDelayedCall

from ..admission import TURN_SECONDS

MAX_TIMEOUT = 86_400
"""The longest timeout that a caller may ask for, in seconds."""
_COMPACT_AT = 256


def check_timeout(seconds: object) -> None:
    """Refuse an invalid timeout before it gets into a timer or a message. None means the default.

    :raises ValueError: unless it is a number of seconds above 0 and up to :data:`MAX_TIMEOUT`.
    """
    if seconds is None:
        return
    if isinstance(seconds, bool) or not isinstance(seconds, int | float) or not 0 < seconds <= MAX_TIMEOUT:
        raise ValueError(f"a timeout must be a number of seconds above 0 and up to {MAX_TIMEOUT}, not {seconds!r}")


class Expiring(Protocol):
    """A waiting call with a deadline: a Deferred, or something like it."""

    deadline: float

    @property
    def called(self) -> Any:
        """Whether it has ended, so that it must not expire."""

    def expire(self) -> None:
        """End it, because the deadline has passed."""


class Deadlines:
    """Expires waiting calls at their deadlines. A call that finishes in time costs only a queue entry.

    Thousands of calls can expire at the same moment, so the work is spread over several turns of the event loop.

    :param clock: monotonic time.
    """

    def __init__(self, clock: Any) -> None:
        self._clock = clock
        self._in_order: deque[Expiring] = deque()
        self._others: list[tuple[float, int, Expiring]] = []
        self._numbers = count()
        self._compact_at = _COMPACT_AT
        self._timer: IDelayedCall | None = None
        self._timer_at = 0.0
        self._stopped = False

    def add(self, item: Expiring, in_order: bool) -> None:
        """Watch ``item``.

        :param in_order: whether the item has the default timeout. Such items nearly always come in the order of their
            deadlines, which is cheaper.
        """
        queue = self._in_order
        if in_order and (not queue or queue[-1].deadline <= item.deadline):
            while queue and queue[0].called:
                queue.popleft()
            queue.append(item)
        else:
            if len(self._others) >= self._compact_at:
                self._others = sorted(row for row in self._others if not row[2].called)
                self._compact_at = max(_COMPACT_AT, 2 * len(self._others))
            heappush(self._others, (item.deadline, next(self._numbers), item))
        if self._timer is None or item.deadline < self._timer_at:
            self._arm(item.deadline)

    def _arm(self, at: float) -> None:
        if self._stopped:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._timer_at = at
        self._timer = self._clock.callLater(max(0.0, at - self._clock.seconds()), self._expire)

    def _expire(self) -> None:
        self._timer = None
        now = started = self._clock.seconds()
        while now < started + TURN_SECONDS and (item := self._take_due(started)):
            if not item.called:
                item.expire()
                now = self._clock.seconds()
        following = [row[0] for row in self._others[:1]]
        if self._in_order:
            following.append(self._in_order[0].deadline)
        if following:
            self._arm(min(following))

    def _take_due(self, now: float) -> Expiring | None:
        """Remove and return a call that has ended or has to end now, if there is one."""
        if self._in_order and (self._in_order[0].called or self._in_order[0].deadline <= now):
            return self._in_order.popleft()
        if self._others and (self._others[0][2].called or self._others[0][0] <= now):
            return heappop(self._others)[2]
        return None

    def stop(self) -> None:
        """Cancel the timer and drop all deadlines."""
        self._stopped = True
        self._in_order.clear()
        self._others.clear()
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
