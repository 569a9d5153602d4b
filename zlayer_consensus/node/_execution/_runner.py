"""Runs methods of the application in a worker, and gives up those that take too long. The loop never waits for one."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from traceback import FrameSummary
from typing import Final, NamedTuple

from twisted.python.failure import Failure

from ...status import Status
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._base._problems import METHOD_HANGS, DetectedProblem
from .._base._workers import Worker

_INTERRUPT_SECONDS: Final = 1.0
"""The interval at which a method that has passed its limit is interrupted again, since it may catch the exception."""
_ENDING_SECONDS = 0.5
"""How long an interrupted method is given to end, before further calls of that method are refused."""
_POLL_SECONDS = 0.01
"""The interval of the checks whether an interrupted method has ended."""


class Job:
    """The state of a batch of calls that the reactor's thread and the worker share."""

    method = ""
    """The method that the worker has started last."""
    is_revoked = False
    """Whether the job was given up, so that the worker must not start another call."""


class _Abandoned(NamedTuple):
    worker: Worker
    deadline: float


class Runner(Part):
    """Runs one job at a time in a worker.

    A job starts no further call after about 10 ms. So a single time limit for the job can stand in for a limit on each
    of its calls.

    :param name: of the worker's thread.
    """

    def __init__(self, node: NodeContext, name: str) -> None:
        super().__init__(node)
        self._name = name
        self._worker = node.make_worker(name)
        self._job: Job | None = None
        self._deadline = 0.0
        self._timed_out: Callable[[list[FrameSummary]], object] | None = None
        self._timer = Timer(node.clock, self._check)
        self._abandoned: dict[Job, _Abandoned] = {}
        """The jobs that were revoked, and still run."""
        self._problems.add_check(self._find_problems)

    @property
    def is_busy(self) -> bool:
        """Whether a job is running that was not revoked."""
        return self._job is not None

    @property
    def is_overdue(self) -> bool:
        """Whether a job without a limit has been running for longer than ``method_timeout``."""
        return self.is_busy and self._clock.seconds() > self._deadline

    def start(
        self,
        job: Job,
        steps: Iterator[None],
        ended: Callable[[], object],
        timed_out: Callable[[list[FrameSummary]], object] | None,
    ) -> None:
        """Run a job, and then call ``ended`` or ``timed_out``. Neither is called if :meth:`revoke` gives the job up.

        :param steps: the worker iterates over it. If it raises an exception, the node stops.
        :param timed_out: is called with the stack of the running method, if the job was given up because it has reached
            ``method_timeout``. With None, the job has no time limit.
        """
        self._job = job
        self._timed_out = timed_out
        self._deadline = self._clock.seconds() + self._config.method_timeout
        self._timer.start_by(self._deadline)
        _ = self._worker.run(steps).addBoth(self._ended, job, ended)

    def _ended(self, result: Failure | None, job: Job, ended: Callable[[], object]) -> None:
        if job is not self._job:
            del self._abandoned[job]
            return

        self._job = None
        try:
            if result is not None:
                result.raiseException()
            if self._lifecycle.running:
                ended()
        except Exception as error:
            self._lifecycle.broke(f"The thread for {self._name}", error)

    def revoke(self) -> None:
        """Give up the current job, if there is one, and get a new worker for the next job.

        Interrupting a method can do harm, so the abandoned one is left to run until it reaches its time limit.
        """
        job = self._job
        self._job = None
        if job is not None:
            job.is_revoked = True
            self._abandoned[job] = _Abandoned(self._worker, self._deadline)
            self._timer.start_by(self._deadline)
            self._worker.stop()
            self._worker = self._node.make_worker(self._name)

    def pause(self) -> float:
        """Return the seconds to wait before the next job, if a method has just been interrupted and may yet end."""
        if not self._abandoned:
            return 0.0

        now = self._clock.seconds()
        for abandoned in self._abandoned.values():
            if 0 <= now - abandoned.deadline < _ENDING_SECONDS:
                return _POLL_SECONDS
        return 0.0

    def hanging_methods(self) -> set[str]:
        """Return the methods that have passed their limit and still run. Another call would take another thread."""
        now = self._clock.seconds()
        return {job.method for job, each in self._abandoned.items() if each.deadline <= now}

    def _check(self) -> None:
        """Give up the current job if it has reached its time limit, and interrupt abandoned jobs that have."""
        now = self._clock.seconds()
        timed_out = self._timed_out
        if self._job is not None and timed_out is not None:
            if now < self._deadline:
                self._timer.start_by(self._deadline)
            else:
                stack = self._worker.stack()
                self.revoke()
                self._timer.cancel()
                timed_out(stack)

        for worker, deadline in list(self._abandoned.values()):
            if now < deadline:
                self._timer.start_by(deadline)
            else:
                self._timer.start_by(now + _INTERRUPT_SECONDS)
                worker.interrupt()

    def _find_problems(self, _status: Status) -> Iterator[DetectedProblem]:
        now = self._clock.seconds()
        late = {job.method for job, each in self._abandoned.items() if each.deadline + _INTERRUPT_SECONDS <= now}
        for method in sorted(late):
            yield DetectedProblem(
                METHOD_HANGS, f"still runs a call of {method} that has exceeded method_timeout", method
            )

    def stop(self) -> None:
        """Release the workers, and interrupt what they run. An embedded node must not leave an endless loop behind."""
        self.revoke()
        self._worker.stop()
        for worker, _ in list(self._abandoned.values()):
            worker.interrupt()


def time_limit_error(seconds: float, progress: str) -> TimeoutError:
    """Return the exception of a method that has not ended in time."""
    text = f"it has run for more than method_timeout ({seconds:g} s)"
    if progress:
        text += f"; {progress}"
    return TimeoutError(text)
