"""Reports the methods of a machine, a store or a network for which a node has been waiting for too long."""

from __future__ import annotations

from typing import Any, Final, TypeVar

from twisted.internet.defer import Deferred

from ._problems import BACKGROUND_FAILED, DetectedProblem, Problems

_T = TypeVar("_T")
CHECK_SECONDS: Final = 5.0
"""How often :meth:`Waits.check` has to be called."""
_LONG_SECONDS: Final = 60.0
"""A wait that lasts longer than this is reported."""


def method_name(target: object, method: str) -> str:
    """Return the name of an object's method, as the author of its class knows it."""
    return f"{type(target).__qualname__}.{method}"


class Waits:
    """Tracks the calls for which the node is waiting, and reports those that take too long.

    It never cancels a call, because the work may only be slow, and cannot be repeated.
    """

    def __init__(self, clock: Any, problems: Problems) -> None:
        self._clock = clock
        self._problems = problems
        self._now = 0.0
        """The time of the last check. It serves as the start time of new waits, which saves a call to the clock."""
        self._pending: dict[object, tuple[object, str, float, float]] = {}
        """For each wait: the object, its method, since when, and how much longer than usual it may take."""
        self._reported: list[str] = []

    def begin(self, key: object, target: object, method: str, extra_seconds: float = 0.0) -> None:
        """Note that a wait begins, or that the one with this key has made progress."""
        self._pending[key] = target, method, self._now, extra_seconds

    def end(self, result: _T, key: object) -> _T:
        """Note that a wait has ended; return ``result``, as a callback does."""
        self._pending.pop(key, None)
        return result

    def watch(self, waiting: Deferred[_T], target: object, method: str) -> Deferred[_T]:
        """Watch a Deferred that a method has returned; return it."""
        self.begin(waiting, target, method)
        return waiting.addBoth(self.end, waiting)

    def check(self) -> None:
        """Report the longest wait for each method, if it is too long."""
        self._now = self._clock.seconds()
        late: dict[str, float] = {}
        for key, (target, method, since, extra_seconds) in list(self._pending.items()):
            waited = self._now - since
            if waited <= _LONG_SECONDS + CHECK_SECONDS + extra_seconds:
                continue
            name = method_name(target, method)
            if name in late:
                # Keep one wait for each method. Otherwise a network that never responds would fill the memory.
                del self._pending[key]
            else:
                late[name] = waited - CHECK_SECONDS  # ``since`` can be too early by that much

        for name in self._reported:
            if name not in late:
                self._problems.resolve(BACKGROUND_FAILED, f"waiting for {name}")
        for name, seconds in late.items():
            text = f"has been waiting for {name} for more than {seconds:.0f} s"
            remedy = "if that is not just slow, find out why it gives no result, and restart the node"
            self._problems.report(DetectedProblem(BACKGROUND_FAILED, text, f"waiting for {name}", remedy))
        self._reported = list(late)
