"""The queries that wait for a thread, and run there: in batches for fields, and side by side for a database."""

from __future__ import annotations

from collections import defaultdict, deque
from collections.abc import Callable, Container, Iterator
from functools import partial
from traceback import FrameSummary
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ...errors import ConsensusError, DeadlineExceeded, NodeStopped, Overloaded
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._base._deadlines import Deadlines
from .._base._lifecycle import end_all
from .._base._problems import TOO_MANY_QUERIES
from .._execution._method_counts import SLOW_SECONDS, MethodCounts
from .._execution._queries import QueryCall
from .._execution._runner import Job, Runner, still_running_error, time_limit_error
from .._state._applied import SLICE_SECONDS, AppliedState
from .._state._pauses import ApplyPauses
from ._backlog import Backlog
from ._interfaces import QUERY_THREADS, PausingQuery


class _Asked(Deferred[Any]):
    """A query whose result a caller waits for. Cancelling it ends the wait."""

    query: PausingQuery
    """Only for :class:`PausingQueries`."""

    def __init__(self, method: str, call: QueryCall, now: float) -> None:
        super().__init__()
        self.method = method
        self.call = call
        self.submitted_at = now
        self.deadline = call.deadline
        self.timeout = call.deadline - now
        self.is_live = call.reads is not None

    def fail(self, error: ConsensusError) -> None:
        """Fail with an error, unless the caller no longer waits."""
        if not self.called:
            self.errback(error)

    def expire(self) -> None:
        """Fail, because the deadline has passed."""
        self.errback(DeadlineExceeded("query", self.call.timeout))


class _QueryBacklog(Backlog[_Asked]):
    """The evaluation of a live query waits here without a limit. Only a few of those are asked at a time."""

    _name, _problem = "queries", TOO_MANY_QUERIES

    def _method_of(self, call: _Asked) -> str:
        return call.method

    def _key_of(self, call: _Asked) -> object:
        return call

    def _may_refuse(self, call: _Asked) -> bool:
        return not call.is_live

    def add(self, asked: _Asked, deadlines: Deadlines) -> None:
        """Queue a query until its deadline, or let it fail if too many wait."""
        queue, limit = self.queue, self._config.max_pending_reads
        while queue and queue[0].called:
            _ = queue.popleft()
        if asked.is_live:
            queue.append(asked)
        elif len(queue) < limit:
            deadlines.add(asked, asked.call.timeout == self._config.effective_proposal_timeout)
            queue.append(asked)
        else:
            self._problems.refused(TOO_MANY_QUERIES, f"refuses queries, because {limit:,} are waiting")
            asked.fail(Overloaded("queries", limit))

    def stop(self) -> None:
        """Fail the queries with ``NodeStopped``."""
        waiting, self.queue = self.queue, deque()
        end_all(waiting, Failure(NodeStopped(self._lifecycle.cause)))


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
        state: AppliedState,
        pauses: ApplyPauses,
        deadlines: Deadlines,
        counts: MethodCounts,
        ran: Callable[[QueryCall, BaseException | None, list[FrameSummary] | None], BaseException | None],
    ) -> None:
        super().__init__(node)
        self._state = state
        self._pauses = pauses
        self._deadlines = deadlines
        self._counts = counts
        self._ran = ran
        self._runner = Runner(node, "queries")
        self._timer = Timer(node.clock, self._start)
        self._running: list[_Asked] = []
        self._backlog = _QueryBacklog(node, lambda: self._running)
        self._batch_size = node.config.max_pending_reads
        """It is small after a batch that has run out of time, since only queries in the backlog can be refused."""

    def ask(self, method: str, query: PausingQuery, call: QueryCall) -> Deferred[Any]:
        """Answer a query from the present state or a later one; fires with the converted result.

        :raises DomainError: if it refuses.
        :raises CallFailed: if it raises anything else, or does not end within ``method_timeout``.
        :raises Overloaded: if it would be late.
        """
        asked = _Asked(method, call, self._clock.seconds())
        asked.query = query
        self._backlog.add(asked, self._deadlines)
        if self._running:
            self._backlog.check()
        elif len(self._backlog.queue) == 1:
            self._timer.start(0)
        return asked

    def _start(self) -> None:
        if pause := self._runner.pause():
            self._timer.start(pause)
            return
        if self._state.why_unreadable:  # a snapshot has arrived since they were asked, and is not indexed yet
            self._timer.start(self._config.heartbeat_interval)
            return
        queue, room = self._backlog.queue, self._batch_size
        while queue and room:
            if not (asked := queue.popleft()).called:
                self._running.append(asked)
                room -= 1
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
            self._counts.ran(batch[len(answers) - 1].method, self._config.method_timeout)
            query.revoke()
        self._backlog.queue.extendleft(reversed(batch[len(answers) :]))
        self._batch_size = len(answers) + 1 if len(answers) < len(batch) else self._config.max_pending_reads
        self._measure(batch, answers)
        resume()  # first, so that entries are applied before the next batch
        if self._backlog.queue:
            self._backlog.check()
            self._timer.start(0)
        for asked, answer in zip(batch, answers, strict=False):
            self._deliver(asked, answer, stack if answer is answers[-1] else None)

    def _measure(self, batch: list[_Asked], answers: list[_Answer]) -> None:
        seconds = defaultdict[str, list[float]](list)
        for asked, answer in zip(batch, answers, strict=False):
            seconds[asked.method].append(answer.seconds)
        for method, times in seconds.items():
            self._counts.ran(method, sum(times))
            self._backlog.measured(method, sum(times) / len(times), self._clock.seconds())

    def _deliver(self, asked: _Asked, answer: _Answer, stack: list[FrameSummary] | None) -> None:
        self._counts.report_if_slow(asked.method, answer.seconds, answer.progress)
        error = self._ran(asked.call, answer.error, stack)
        if not asked.called:
            asked.callback(answer.value if error is None else Failure(error))

    def stop(self) -> None:
        """Fail all queries with ``NodeStopped``."""
        self._runner.stop()
        running, self._running = self._running, []
        self._backlog.queue.extendleft(reversed(running))
        self._backlog.stop()


class ThreadedQueries(Part):
    """Passes as many queries to the machine as that has threads. The others wait here, where they can be refused."""

    def __init__(self, node: NodeContext, deadlines: Deadlines, counts: MethodCounts) -> None:
        super().__init__(node)
        self._deadlines = deadlines
        self._counts = counts
        self._running: list[_Asked] = []
        self._backlog = _QueryBacklog(node, lambda: self._running, QUERY_THREADS)
        self._timer = Timer(node.clock, self._start)

    def ask(self, method: str, start: Callable[[], Deferred[Any]], call: QueryCall) -> Deferred[Any]:
        """Call ``start`` when a thread is free, and cancel its result at the deadline; fires with that result.

        :raises Overloaded: if it would be late.
        """
        asked = _Asked(method, call, self._clock.seconds())
        if not self._backlog.queue and len(self._running) < QUERY_THREADS:
            return self._run(asked.submitted_at, asked, start)
        self._backlog.add(asked, self._deadlines)
        self._backlog.check()
        return asked.addCallback(self._run, asked, start)

    def _start(self) -> None:
        while self._backlog.queue and len(self._running) < QUERY_THREADS:
            if not (asked := self._backlog.queue.popleft()).called:
                asked.callback(self._clock.seconds())

    def _run(self, now: float, asked: _Asked, start: Callable[[], Deferred[Any]]) -> Deferred[Any]:
        if asked.is_live:
            asked.call.deadline = now + asked.call.timeout
        result = asked.call.limit(start())
        self._running.append(asked)
        return result.addBoth(self._ended, asked, now)

    def _ended(self, result: Any, asked: _Asked, started: float) -> Any:
        now = self._clock.seconds()
        self._running.remove(asked)
        self._counts.ran(asked.method, now - started)
        self._backlog.measured(asked.method, now - started, now)
        if self._backlog.queue:
            self._backlog.check()
            self._timer.start_by(now)
        return result

    def stop(self) -> None:
        """Fail the waiting queries with ``NodeStopped``. The machine ends the others."""
        self._backlog.stop()
