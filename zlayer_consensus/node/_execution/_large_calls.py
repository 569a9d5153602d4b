"""Converts calls of clients in a worker, if their size, constructors or validators could block the event loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from statistics import fmean
from traceback import FrameSummary
from typing import Any, Final, NamedTuple, TypeVar

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ...errors import ConsensusError, ConversionError, DeadlineExceeded, NodeStopped, Overloaded
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._base._deadlines import Deadlines
from .._base._lifecycle import end_all
from .._base._problems import TOO_MANY_COMMANDS, TOO_MANY_QUERIES, ProblemKind
from ._backlog import Backlog
from ._runner import Job, Runner, time_limit_error

T = TypeVar("T")

_MAX_BYTES: Final = 16 << 20
"""If this much waits, further conversions are refused. First steps take no room from later ones."""
_BATCH_CALLS, _BATCH_SECONDS = 128, 0.01
"""A batch ends at one of these limits."""


class ConversionStep(NamedTuple):
    """What a conversion is a step of. Equal steps are expected to take equally long.

    :param method: the name of a method of the application, or empty. Never a name that a client has made up.
    :param is_later: whether the node has already worked for the call. Such a step goes ahead of first ones, or in a
        flood every call would spend its time in the queue twice, and none would succeed.
    """

    is_query: bool
    method: str = ""
    is_later: bool = False


class _Conversion(Deferred[Any]):
    """A conversion whose result a caller waits for. Cancelling it ends the wait."""

    seconds = 0.0
    """How long it has taken."""

    def __init__(
        self, function: Callable[[], object], size: int, step: ConversionStep, timeout: float, now: float
    ) -> None:
        super().__init__()
        self.function: Callable[[], object] | None = function
        """None when it has ended, since its deadline keeps this object for a while."""
        self.size = size
        self.step = step
        self.timeout = timeout
        self.submitted_at = now
        self.deadline = now + timeout

    def fail(self, error: ConsensusError) -> None:
        """Fail with an error, unless the caller no longer waits."""
        if not self.called:
            self.errback(error)

    def expire(self) -> None:
        """Fail, because the deadline has passed."""
        self.errback(DeadlineExceeded("the conversion of a call", self.timeout))


class _ConversionBacklog(Backlog[_Conversion]):
    _name = "conversions of calls"
    batch_size = _BATCH_CALLS
    """It is small after a batch that has run out of time, since only conversions in the backlog can be refused."""

    def _method_of(self, call: _Conversion) -> ConversionStep:
        return call.step

    def _problem_of(self, call: _Conversion) -> ProblemKind:
        return _problem_of(call.step)

    def _key_of(self, call: _Conversion) -> object:
        return call

    def _may_refuse(self, call: _Conversion) -> bool:
        return True

    def take_batch(self) -> list[_Conversion]:
        """Remove and return the conversions of the next batch."""
        batch: list[_Conversion] = []
        while self.queue and len(batch) < self.batch_size:
            if not (conversion := self.queue.popleft()).called:
                batch.append(conversion)
        return batch

    def batch_ended(self, done: list[_Conversion], rest: list[_Conversion], extra_seconds: float) -> None:
        """Put the rest of a batch back, and note the time of the others, which share ``extra_seconds``."""
        self.queue.extendleft(reversed(rest))
        self.batch_size = len(done) + 1 if rest else _BATCH_CALLS
        for step in {each.step for each in done}:
            seconds = fmean([each.seconds for each in done if each.step == step]) + extra_seconds / len(done)
            self.measured(step, seconds, self._clock.seconds())
        self.check()


def _problem_of(step: ConversionStep) -> ProblemKind:
    return TOO_MANY_QUERIES if step.is_query else TOO_MANY_COMMANDS


class LargeCalls(Part):
    """Runs one conversion at a time. Those that wait go to the worker together, since each transfer is costly."""

    def __init__(self, node: NodeContext, deadlines: Deadlines) -> None:
        super().__init__(node)
        self._deadlines = deadlines
        self._runner = Runner(node, "large calls")
        self._timer = Timer(node.clock, self._next)
        self._running: list[_Conversion] = []
        self._first, self._later = (_ConversionBacklog(node, lambda: self._running) for _ in range(2))
        self._later_seconds = 0.0
        """What later steps have taken while first ones were waiting. It counts towards the cost of those."""
        self._bytes = {False: 0, True: 0}
        """By ``is_later``, the size of the conversions that have not ended."""

    def run(self, function: Callable[[], T], size: int, timeout: float, step: ConversionStep) -> Deferred[T]:
        """Call a function that converts so many bytes. It fails with ``Overloaded`` if it would be late.

        :raises Overloaded: if too many bytes wait.
        """
        running = sum([each.size for each in self._running if each.step.is_later == step.is_later and not each.called])
        if self._bytes[step.is_later] - running >= _MAX_BYTES:
            self._problems.refused(_problem_of(step), "refuses calls, because too many bytes wait for their conversion")
            raise Overloaded("bytes of large calls", _MAX_BYTES)
        conversion = _Conversion(function, size, step, timeout, self._clock.seconds())
        self._deadlines.add(conversion, in_order=False)
        backlog = self._later if step.is_later else self._first
        backlog.queue.append(conversion)
        self._bytes[step.is_later] += size
        _ = conversion.addBoth(self._release, conversion)
        backlog.check()
        self._next()
        return conversion

    def _release(self, outcome: object, conversion: _Conversion) -> object:
        self._bytes[conversion.step.is_later] -= conversion.size
        conversion.function = None
        return outcome

    def _next(self) -> None:
        if pause := self._runner.pause():
            self._timer.start(pause)
            return
        if self._running:
            return
        self._running = taken = self._later.take_batch() or self._first.take_batch()
        if taken and self._runner.hanging_methods():  # each further one would take another thread
            self._ended([Failure(Overloaded("conversions that hang", 1))] * len(taken))
        elif taken:
            job = Job()
            outcomes = list[object]()
            job.method = "a constructor"
            steps = self._steps(job, taken, outcomes)
            self._runner.start(job, steps, partial(self._ended, outcomes), partial(self._timed_out, outcomes))

    def _steps(self, job: Job, batch: list[_Conversion], outcomes: list[object]) -> Iterator[None]:
        now = self._clock.seconds()
        end = now + _BATCH_SECONDS
        for conversion in batch:
            started = now
            function = conversion.function
            try:
                outcome = None if function is None else function()
            except Exception:
                outcome = Failure()
            except BaseException as error:  # also SystemExit: it must not end the thread
                outcome = Failure(ConversionError("call", "declared", type(error).__name__))
            yield
            now = self._clock.seconds()
            conversion.seconds = now - started
            outcomes.append(outcome)
            if job.is_revoked or now >= end:
                return

    def _timed_out(self, outcomes: list[object], _stack: list[FrameSummary]) -> None:
        problem = str(time_limit_error(self._config.method_timeout, ""))
        self._ended([*outcomes, Failure(ConversionError("call", "declared", problem))])

    def _ended(self, outcomes: list[object]) -> None:
        """Pass on the outcomes of the first conversions of the batch, and put the others back."""
        batch = self._running
        self._running = []
        done, rest = batch[: len(outcomes)], batch[len(outcomes) :]
        if batch[0].step.is_later:
            self._later.batch_ended(done, rest, 0.0)
            self._later_seconds += sum(each.seconds for each in done) if self._first.queue else 0.0
            self._first.check()
        else:
            self._first.batch_ended(done, rest, self._later_seconds)
            self._later_seconds = 0.0
        self._timer.start(0)
        for conversion, outcome in zip(done, outcomes, strict=False):
            if not conversion.called:
                conversion.callback(outcome)
        outcomes.clear()  # the runner keeps this list until its next job

    def stop(self) -> None:
        """Fail all conversions with ``NodeStopped``."""
        self._runner.stop()
        waiting = [*self._running, *self._later.queue, *self._first.queue]
        self._running, self._later.queue, self._first.queue = [], deque(), deque()
        end_all(waiting, Failure(NodeStopped(self._lifecycle.cause)))
