"""Waiting for time, for an event, or for a slot, with any driver.

Several threads and event loops may share these objects, like all other objects of a client. They use no lock, because
a lock could stay held after Ctrl-C or a fork, and a call from a signal handler could deadlock on it. Instead, each step
is one atomic operation on a container.
"""

from __future__ import annotations

from collections import OrderedDict
from collections.abc import Awaitable, Callable
from typing import Generic, Protocol, TypeVar

from ..errors import DeadlineExceeded

_T = TypeVar("_T")


class Waiter(Protocol):
    """One wait of one caller."""

    async def wait(self, seconds: float) -> None:
        """Return when :meth:`wake` has been called, or after some seconds, which may be ``math.inf``."""

    def wake(self) -> None:
        """End the wait, also if it has not started yet. Any thread may call this, any number of times."""


class Timing(Protocol):
    """The part of a driver that has no connections."""

    def seconds(self) -> float:
        """Return monotonic time."""

    def waiter(self) -> Waiter:
        """Return a waiter for the caller."""


class Event(Generic[_T]):
    """Something that happens once, and may have a value."""

    def __init__(self) -> None:
        self.is_set = False
        self.value: _T | None = None
        self.waiters: dict[Waiter | _Callback, None] = {}

    def set(self, value: _T | None = None) -> None:
        """Wake all who wait, in order."""
        self.value = value
        self.is_set = True
        for each in list(self.waiters):
            each.wake()

    def on_set(self, function: Callable[[], object]) -> None:
        """Call a function at least once when the event is set, in the thread that does that; or now if it is set."""
        self.waiters[_Callback(function)] = None
        if self.is_set:
            function()


class _Callback:
    def __init__(self, function: Callable[[], object]) -> None:
        self.wake = function


async def wait(timing: Timing, seconds: float, *events: Event[_T]) -> None:
    """Wait until one of the events is set, but for no more than some seconds."""
    waiter = timing.waiter()
    try:
        for each in events:
            each.waiters[waiter] = None
            if each.is_set:  # checked second, because another thread may set it at any time
                return
        await waiter.wait(seconds)
    finally:
        for each in events:
            each.waiters.pop(waiter, None)


def reply_margin(timeout: float) -> float:
    """Return the seconds of a timeout that are reserved for the response to arrive after the node stops waiting."""
    return min(0.3, timeout / 5)


class _Ticket:
    """Stands for one caller that has a slot, or waits for one."""

    has_left = False


class Slots:
    """Limits concurrent work, which waits in the order of arrival. Threads that arrive together may exceed the limit.

    :param what: the kind of work, in the plural, for errors.
    """

    def __init__(self, timing: Timing, count: int, what: str = "calls") -> None:
        self._timing = timing
        self._count = count
        self._what = what
        self._holders: set[_Ticket] = set()
        self._waiting: OrderedDict[_Ticket, Waiter] = OrderedDict()

    async def run(self, work: Callable[[float], Awaitable[_T]], timeout: float) -> _T:
        """Wait for a slot, and await ``work`` in it, with the seconds that are left.

        :raises DeadlineExceeded: if there is no slot in time.
        """
        ticket = _Ticket()
        try:
            if self._waiting or len(self._holders) >= self._count:
                timeout = await self._wait(ticket, timeout)
            else:
                self._holders.add(ticket)
            return await work(timeout)
        finally:
            # This is not a method of its own, because Ctrl-C can strike at the start of a call, and lose the slot.
            ticket.has_left = True
            self._holders.discard(ticket)
            if self._waiting:
                self._waiting.pop(ticket, None)
                self._admit()

    async def _wait(self, ticket: _Ticket, timeout: float) -> float:
        end = self._timing.seconds() + timeout
        waiter = self._timing.waiter()
        self._waiting[ticket] = waiter
        self._admit()  # another thread may have left meanwhile
        await waiter.wait(timeout - reply_margin(timeout))
        if ticket not in self._holders:
            raise DeadlineExceeded(f"the wait for other {self._what} of this client", timeout)
        return end - self._timing.seconds()

    def _admit(self) -> None:
        while len(self._holders) < self._count:
            try:
                ticket, waiter = self._waiting.popitem(last=False)
            except KeyError:
                return
            self._holders.add(ticket)
            if ticket.has_left:  # its caller, in another thread, has just given up
                self._holders.discard(ticket)
            waiter.wake()
