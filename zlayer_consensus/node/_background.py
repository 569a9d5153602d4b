"""Background tasks. A task that raises an exception is reported and retried."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.task import LoopingCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from ._events import one_line

_SHOWN_SECONDS = 60.0
"""How long a failure is reported for tasks that never report success."""


def name_of(function: object) -> str:
    """Return the name of an application's function, for the name of a task."""
    function = getattr(function, "func", function)  # of a partial
    return str(getattr(function, "__qualname__", type(function).__qualname__))


class BackgroundTasks:
    """Runs periodic tasks whose failure does not stop the node, and tracks which of them are failing."""

    def __init__(self, clock: Any, log: Logger) -> None:
        self._clock = clock
        self._log = log
        self._problems: dict[str, str] = {}
        self._shown_until: dict[str, float] = {}

    @property
    def problems(self) -> dict[str, str]:
        """The reason for the last failure of each failing task, by task name."""
        if self._shown_until:
            now = self._clock.seconds()
            for name in [name for name, until in self._shown_until.items() if until <= now]:
                self.forget(name)
        return self._problems

    def repeat(self, name: str, work: Callable[[], str | None], seconds: float) -> LoopingCall:
        """See :meth:`ConsensusNode.repeat`."""

        def attempt() -> None:
            try:
                problem = work()
            except Exception:  # it would end the LoopingCall
                self.failed(name, Failure())
                return
            if problem:
                self.report(name, problem)
            else:
                self.succeeded(name)

        call = LoopingCall(attempt)
        call.clock = self._clock
        _ = call.start(seconds, now=False)
        return call

    def failed(self, name: str, failure: Failure) -> None:
        """Record an exception in a task that will be tried again. Only the first one of a series is logged."""
        if name not in self.problems:
            self._log.failure('The background task "{name}" failed, and will be tried again', failure, name=name)
        self.report(name, f"{type(failure.value).__name__}: {failure.getErrorMessage()}")

    def failed_once(self, name: str, failure: Failure) -> None:
        """Like :meth:`failed`, for a task that never reports success. The failure is shown for one minute."""
        self.failed(name, failure)
        self._shown_until[name] = self._clock.seconds() + _SHOWN_SECONDS

    def report(self, name: str, problem: str) -> None:
        """Show a problem of a task, without logging it."""
        self._problems[name] = one_line(problem)
        self._shown_until.pop(name, None)

    def forget(self, name: str) -> None:
        """Stop showing the problem of a task, without logging that it works."""
        self._problems.pop(name, None)
        self._shown_until.pop(name, None)

    def succeeded(self, name: str) -> None:
        """Record that a task has succeeded."""
        if self._problems.pop(name, None):
            self._log.info('The background task "{name}" works again', name=name)
