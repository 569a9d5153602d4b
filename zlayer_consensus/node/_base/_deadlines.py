"""Deadlines of many waiting calls, with one timer for all of them."""

from __future__ import annotations

from collections import deque
from heapq import heappop, heappush
from itertools import count
from typing import Any, Protocol

from ..._access.admission import TURN_SECONDS
from ._clock import NodeClock, Timer

_COMPACT_AT = 256
"""The smallest size of the heap at which the calls that have ended are removed from it."""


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
    """

    def __init__(self, clock: NodeClock) -> None:
        self._clock = clock
        self._in_order: deque[Expiring] = deque()
        """The calls that were added in the order of their deadlines."""
        self._heap: list[tuple[float, int, Expiring]] = []
        """The other calls, each after its deadline and a serial number that breaks ties."""
        self._numbers = count()
        self._compact_at = _COMPACT_AT
        self._timer = Timer(clock, self._expire)

    @property
    def has_calls(self) -> bool:
        """Whether a call may be waiting. One that has ended can count until its deadline."""
        return bool(self._in_order or self._heap)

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
            if len(self._heap) >= self._compact_at:
                self._compact()
            heappush(self._heap, (item.deadline, next(self._numbers), item))
        self._timer.start_by(item.deadline)

    def _compact(self) -> None:
        """Remove the calls that have ended from the heap. A sorted list is a valid heap."""
        self._heap = sorted(row for row in self._heap if not row[2].called)
        self._compact_at = max(_COMPACT_AT, 2 * len(self._heap))

    def _expire(self) -> None:
        started = self._clock.seconds()
        now = started
        while now < started + TURN_SECONDS:
            item = self._take_due(started)
            if item is None:
                break
            if not item.called:
                item.expire()
                now = self._clock.seconds()

        if self._in_order:
            self._timer.start_by(self._in_order[0].deadline)
        if self._heap:
            self._timer.start_by(self._heap[0][0])

    def _take_due(self, now: float) -> Expiring | None:
        """Remove and return a call that has ended or has to end now, if there is one."""
        if self._in_order:
            item = self._in_order[0]
            if item.called or item.deadline <= now:
                return self._in_order.popleft()
        if self._heap:
            deadline, _, item = self._heap[0]
            if item.called or deadline <= now:
                heappop(self._heap)
                return item
        return None
