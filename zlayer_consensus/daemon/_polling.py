"""Busy polling: a busy event loop polls briefly for the next event before it goes to sleep.

A single request passes through several processes, and each of them waits for the one before. A processor that has gone
to sleep meanwhile takes tens of microseconds to wake up, and has lost its caches, above all in a virtual machine. Linux
polls for the same reason before it halts a virtual processor (``cpuidle-haltpoll``).

A library must not spend the processor time of a program that embeds it in this way; a daemon may.
"""

from __future__ import annotations

import os
import time
from collections.abc import Callable
from typing import Any, Final

from twisted.logger import Logger

__all__ = ["BusyPoller", "install_busy_polling"]

_log = Logger()

_WINDOW: Final = 0.001
"""Seconds for which the loop polls at a time, at the most."""
_EARNED: Final = 3
"""Seconds of waiting that a second of work pays for. So the loop polls only if it is busy 25 % of the time."""
_LEAST: Final = 0.01
"""The credit that polling needs. The heartbeats of an idle node do not earn so much."""
_MOST: Final = 0.03
"""The limit of the credit, which ends polling soon after the work."""
_WORTHWHILE: Final = 6
"""Polling pays if at least this many windows find an event for each that finds none."""
_LONGEST_PAUSE: Final = 1.0
_EVENTS: Final = 256
"""The most events in one turn. Closing a TLS connection takes 0.15 ms, for example. epoll keeps the others."""


class BusyPoller:
    """Waits for the events of a ``select.epoll``, and polls first if that pays.

    Two rules limit the cost. The loop earns credit by working, and spends it by waiting, whether it polls or sleeps.
    And it stops polling, for longer each time, while too many windows find nothing. A window also counts as such if
    another process has kept the processor: Linux runs a thread that wakes up at once, but not one that has yielded.

    :param epoll: the reactor's own.
    :param seconds: returns monotonic seconds.
    :param used: returns the processor seconds that the loop's thread has used.
    :param give_way: lets the other threads and processes run that wait for this processor.
    """

    def __init__(
        self,
        epoll: Any,
        seconds: Callable[[], float] = time.perf_counter,
        used: Callable[[], float] = time.thread_time,
        give_way: Callable[[], object] = os.sched_yield,
    ) -> None:
        self._epoll = epoll
        self._seconds = seconds
        self._used = used
        self._give_way = give_way
        self._polled = 0.0
        self._credit = 0.0
        self._woke = seconds()
        self._hits = 0
        """How many windows in a row have found an event."""
        self._pause = self._paused_until = 0.0

    def work(self) -> float:
        """Return the processor seconds that the loop's thread has used for anything but busy polling."""
        return self._used() - self._polled

    def poll(self, timeout: float, most: int) -> Any:
        """Return up to ``most`` events; wait for the first one at most ``timeout`` seconds, or for ever if it is -1."""
        if not timeout:
            return self._epoll.poll(0, most)
        began = self._seconds()
        credit = min(self._credit + _EARNED * (began - self._woke), _MOST)
        events = None
        if credit >= _LEAST and began >= self._paused_until:
            events = self._poll_busily(began, timeout if 0 < timeout < _WINDOW else _WINDOW, most)
            if not events and timeout > 0:
                timeout = max(began + timeout - self._seconds(), 0)
        events = events or self._epoll.poll(timeout, most)
        self._woke = self._seconds()
        self._credit = max(credit - (self._woke - began), 0.0)
        return events

    def _poll_busily(self, began: float, window: float, most: int) -> Any:
        poll, seconds, used = self._epoll.poll, self._seconds, self._used
        work = self.work()
        while not (events := poll(0, most)):
            self._give_way()
            self._polled = used() - work  # after the loop, this system call would delay the event
            if (now := seconds()) >= began + window:
                if now >= began + _WINDOW:
                    self._missed(now)
                return None
        self._hits += 1
        return events

    def _missed(self, now: float) -> None:
        self._pause = 0.0 if self._hits >= _WORTHWHILE else min(2 * self._pause + _WINDOW, _LONGEST_PAUSE)
        self._paused_until = now + self._pause
        self._hits = 0


def install_busy_polling(reactor: Any) -> Callable[[], float]:
    """Let a reactor poll while it is busy. Only Twisted's default reactor on Linux can; others stay as they are.

    :return: a function that returns the processor seconds of the reactor's thread, without those of busy polling.
    """
    if type(reactor).__name__ != "EPollReactor":
        return time.thread_time
    try:
        epoll, selectables, handle = reactor._poller, reactor._selectables, reactor._doReadOrWrite
    except AttributeError:  # Twisted has renamed one. The loop always sleeps then, and a test fails.
        return time.thread_time
    poller = BusyPoller(epoll)

    def iterate(timeout: float | None) -> None:
        # Twisted's own method also sets the prefix for `twisted.python.log` around each event, which takes 7 µs.
        for descriptor, event in poller.poll(-1 if timeout is None else timeout, _EVENTS):
            if (selectable := selectables.get(descriptor)) is not None:  # an earlier event may have closed it
                try:
                    handle(selectable, descriptor, event)
                except Exception:  # only from `connectionLost`
                    _log.failure("A protocol failed while its connection was closed")

    reactor.doIteration = iterate
    return poller.work
