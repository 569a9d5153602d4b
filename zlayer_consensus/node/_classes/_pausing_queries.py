"""Queries that read the applied state itself. They go to a worker together, and nothing is applied meanwhile."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Container, Iterator
from functools import partial
from traceback import FrameSummary
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ...errors import DeadlineExceeded, NodeStopped
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._base._deadlines import Deadlines
from .._base._lifecycle import end_all
from .._execution._method_counts import SLOW_SECONDS, MethodCounts
from .._execution._queries import QueryCall
from .._execution._runner import Job, Runner, still_running_error, time_limit_error
from .._state._applied import SLICE_SECONDS
from .._state._pauses import ApplyPauses
from ._interfaces import PausingQuery


class _Asked(Deferred[Any]):
    """A query whose result a caller waits for. Cancelling it ends the wait."""

    def __init__(self, method: str, query: PausingQuery, call: QueryCall) -> None:
        super().__init__()
        self.method = method
        self.query = query
        self.call = call
        self.deadline = call.deadline
        self.timeout = call.timeout

    def expire(self) -> None:
        """Fail, because the deadline has passed."""
        self.errback(DeadlineExceeded("query", self.timeout))


class _Answer(NamedTuple):
    value: object = None
    error: BaseException | None = None
    seconds: float = 0.0
    progress: str = ""


class PausingQueries(Part):
    """Runs the queries of one turn of the event loop as a batch, which ends after about 10 ms.

    :param ran: gets each query that has run, its exception and its stack, and returns the error for its caller.
    """

    def __init__(
        self,
        node: NodeContext,
        pauses: ApplyPauses,
        deadlines: Deadlines,
        counts: MethodCounts,
        ran: Callable[[QueryCall, BaseException | None, list[FrameSummary] | None], BaseException | None],
    ) -> None:
        super().__init__(node)
        self._pauses = pauses
        self._deadlines = deadlines
        self._counts = counts
        self._ran = ran
        self._runner = Runner(node, "queries")
        self._timer = Timer(node.clock, self._start)
        self._queue: deque[_Asked] = deque()
        self._running: list[_Asked] = []

    def ask(self, method: str, query: PausingQuery, call: QueryCall) -> Deferred[Any]:
        """Answer a query from the present state or a later one; fires with the converted result.

        :raises DomainError: if it refuses.
        :raises CallFailed: if it raises anything else, or does not end within ``method_timeout``.
        """
        asked = _Asked(method, query, call)
        self._deadlines.add(asked, call.timeout == self._config.effective_proposal_timeout)
        self._queue.append(asked)
        if len(self._queue) == 1 and not self._running:
            self._timer.start(0)
        return asked

    def _start(self) -> None:
        if pause := self._runner.pause():
            self._timer.start(pause)
            return
        self._running = [each for each in self._queue if not each.called]
        self._queue.clear()
        if self._running:
            job, answers = Job(), list[_Answer]()
            steps = self._steps(job, self._running, answers, self._runner.hanging_methods())
            ended = partial(self._ended, answers, self._pauses.pause())
            self._runner.start(job, steps, ended, ended)

    def _steps(self, job: Job, batch: list[_Asked], answers: list[_Answer], hanging: Container[str]) -> Iterator[None]:
        seconds = self._clock.seconds
        now = seconds()
        end = now + SLICE_SECONDS
        for asked in batch:
            job.method, query = asked.method, asked.query
            started, value, error = now, None, None
            try:
                if job.method in hanging:
                    raise still_running_error()
                value = query.run(asked.call.convert)
            except BaseException as raised:  # also SystemExit: it must not end the thread
                error = raised
            yield
            now = seconds()
            answers.append(
                _Answer(value, error, now - started, query.progress() if now - started > SLOW_SECONDS else "")
            )
            if job.is_revoked or now >= end:
                return

    def _ended(
        self, answers: list[_Answer], resume: Callable[[], None], stack: list[FrameSummary] | None = None
    ) -> None:
        batch, self._running, answers = self._running, [], answers[:]
        if stack is not None and len(answers) < len(batch):
            query = batch[len(answers)].query
            answers.append(_Answer(error=time_limit_error(self._config.method_timeout, query.progress())))
            query.revoke()
        self._queue.extendleft(reversed(batch[len(answers) :]))
        resume()  # first, so that entries are applied before the next batch
        if self._queue:
            self._timer.start(0)
        for asked, answer in zip(batch, answers, strict=False):
            self._deliver(asked, answer, stack if answer is answers[-1] else None)

    def _deliver(self, asked: _Asked, answer: _Answer, stack: list[FrameSummary] | None) -> None:
        self._counts.report_if_slow(asked.method, answer.seconds, answer.progress)
        error = self._ran(asked.call, answer.error, stack)
        if not asked.called:
            asked.callback(answer.value if error is None else Failure(error))

    def stop(self) -> None:
        """Fail all queries with ``NodeStopped``."""
        self._runner.stop()
        waiting, self._running, self._queue = [*self._running, *self._queue], [], deque()
        end_all(waiting, Failure(NodeStopped(self._lifecycle.cause)))
