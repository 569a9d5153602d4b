"""The clock that a node's parts use. All of its timers end when the node stops."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.internet.interfaces import IDelayedCall


class NodeClock:
    """Monotonic time, and timers that never fire after :meth:`stop`.

    This is only a part of ``IReactorTime``: there is no ``getDelayedCalls``, ``callLater`` passes no keyword arguments,
    and it returns a :class:`Timer` instead of an ``IDelayedCall``.

    :param host: the clock of the program that runs the node. Its timers outlive the node.
    :param on_error: called with a description and the exception, if a timer's function raises one. Most of these
        functions restart their timer, so after an unnoticed exception the periodic work would silently end.
    """

    def __init__(self, host: Any, on_error: Callable[[str, Exception], object]) -> None:
        self.host = host
        self.seconds: Callable[[], float] = host.seconds
        self._on_error = on_error
        self._calls: dict[Timer, IDelayedCall] = {}
        """The active timers."""
        self._stopped = False

    def callLater(self, delay: float, function: Callable[..., object], *args: object) -> Timer:
        """Call a function after ``delay`` seconds. This suits ``addTimeout``, ``deferLater`` and ``LoopingCall``."""
        timer = Timer(self, partial(function, *args))
        timer.start(delay)
        return timer

    def stop(self) -> None:
        """Cancel all timers. From now on, starting one has no effect."""
        self._stopped = True
        for timer in list(self._calls):
            timer.cancel()


class Timer:
    """Calls a function once after each start. It can be started again, or cancelled, at any time."""

    __slots__ = ("_clock", "_due", "_function")

    def __init__(self, clock: NodeClock, function: Callable[[], object]) -> None:
        self._clock = clock
        self._function = function
        self._due = math.inf

    def active(self) -> bool:
        """Return whether the function is going to be called."""
        return self in self._clock._calls

    def start(self, seconds: float) -> None:
        """Call the function after ``seconds``, instead of at any other time."""
        self._schedule(self._clock.seconds() + seconds, seconds)

    def start_by(self, at: float) -> None:
        """Call the function at the time ``at``, unless it is due sooner."""
        if at < self._due:
            self._schedule(at, max(0.0, at - self._clock.seconds()))

    def cancel(self) -> None:
        """Do not call the function, unless the timer is started again."""
        self._due = math.inf
        call = self._clock._calls.pop(self, None)
        if call is not None:
            call.cancel()

    def _schedule(self, at: float, seconds: float) -> None:
        self.cancel()
        clock = self._clock
        if not clock._stopped:
            clock._calls[self] = clock.host.callLater(seconds, self._fire)
            self._due = at

    def _fire(self) -> None:
        self._due = math.inf
        del self._clock._calls[self]
        try:
            self._function()
        except Exception as error:  # a defect, after which the part's state is unknown
            self._clock._on_error("A timer", error)
