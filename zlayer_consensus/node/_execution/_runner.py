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
"""How often a method is interrupted once it has passed its limit. It may catch the exception."""
_ENDING_SECONDS, _POLL_SECONDS = 0.5, 0.01
"""How long an interrupted method gets to end before other calls of it fail, and how often that is checked."""


class Job:
    """What the loop and the worker share about a batch of calls."""

    method = ""
    """The method that the worker has started last."""
    is_revoked = False
    """Whether the worker is to start no further call."""


class _Abandoned(NamedTuple):
    worker: Worker
    deadline: float


class Runner(Part):
    """Runs one job at a time. A job lasts about 10 ms apart from its last call, so one time limit serves all its calls.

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
        """Run a job, and call one of the two functions, unless it is revoked. An exception of a step stops the node.

        :param timed_out: gets the stack of the method, after the job was revoked at ``method_timeout``. With None, the
            job has no limit.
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
        """Give up the job, if there is one. Its method is interrupted only at its limit, since that can do harm."""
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
        now = self._clock.seconds() if self._abandoned else 0.0
        is_ending = any(0 <= now - each.deadline < _ENDING_SECONDS for each in self._abandoned.values())
        return _POLL_SECONDS if is_ending else 0.0

    def hanging_methods(self) -> set[str]:
        """Return the methods that have passed their limit and still run. Another call would take another thread."""
        now = self._clock.seconds()
        return {job.method for job, each in self._abandoned.items() if each.deadline <= now}

    def _check(self) -> None:
        now = self._clock.seconds()
        if self._job is not None and (timed_out := self._timed_out) is not None:
            if now < self._deadline:
                self._timer.start_by(self._deadline)
            else:
                stack = self._worker.stack()
                self.revoke()
                self._timer.cancel()
                timed_out(stack)
        for worker, deadline in list(self._abandoned.values()):
            self._timer.start_by(deadline if now < deadline else now + _INTERRUPT_SECONDS)
            if deadline <= now:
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
    return TimeoutError(f"it has run for more than method_timeout ({seconds:g} s)" + (progress and f"; {progress}"))
