"""Background tasks. A task that raises an exception is reported and retried."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

from twisted.internet.task import LoopingCall
from twisted.python.failure import Failure

from ..._util.functions import check_has_run
from ._problems import BACKGROUND_FAILED, DetectedProblem, Problems

_SHOWN_SECONDS = 60.0
"""How long a failure is reported for tasks that never report success."""


def name_of(function: object) -> str:
    """Return the name of an application's function, for the name of a task."""
    function = getattr(function, "func", function)  # unwrap a functools.partial
    return str(getattr(function, "__qualname__", type(function).__qualname__))


class BackgroundTasks:
    """Runs periodic tasks whose failure does not stop the node, and reports the failures of all background tasks."""

    def __init__(self, clock: Any, problems: Problems) -> None:
        self._clock = clock
        self._problems = problems

    def repeat(self, name: str, work: Callable[[], str | None], seconds: float) -> LoopingCall:
        """See :meth:`ConsensusNode.repeat`."""

        def attempt() -> None:
            try:
                problem = work()
                check_has_run("the function", problem)
            except Exception:  # an exception would end the LoopingCall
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

    def failed(self, name: str, failure: Failure, seconds: float = float("inf")) -> None:
        """Report an exception in a task that will be tried again. The report is shown for at most ``seconds``."""
        text = f"fails at {name}: {type(failure.value).__name__}: {failure.getErrorMessage()}"
        self._problems.report(DetectedProblem(BACKGROUND_FAILED, text, name, failure=failure), seconds)

    def failed_once(self, name: str, failure: Failure) -> None:
        """Like :meth:`failed`, for a task that never reports success. The failure is shown for one minute."""
        self.failed(name, failure, _SHOWN_SECONDS)

    def report(self, name: str, problem: str) -> None:
        """Report a problem of a task that is not an exception."""
        self._problems.report(DetectedProblem(BACKGROUND_FAILED, f"fails at {name}: {problem}", name))

    def forget(self, name: str) -> None:
        """Stop showing the problem of a task, without logging that it works."""
        self._problems.forget(BACKGROUND_FAILED, name)

    def succeeded(self, name: str) -> None:
        """Record that a task has succeeded."""
        self._problems.resolve(BACKGROUND_FAILED, name)
