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
"""If this many bytes wait, further conversions are refused. First steps and later steps are counted separately."""
_BATCH_CALLS = 128
"""The maximum number of conversions in a batch."""
_BATCH_SECONDS = 0.01
"""A batch that has run for this long starts no further conversion."""


class ConversionStep(NamedTuple):
    """Says which step of which kind of call a conversion is. Equal steps are expected to take equally long.

    :param method: the name of a method of the application, or empty. Never a name that a client has made up.
    :param is_later: whether the node has already done some work for the call. Such steps run before the first steps of
        other calls. Otherwise, under overload, every call would wait through the whole queue twice, and none would
        succeed.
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
        """None once the conversion has ended. That frees its data, since ``Deadlines`` still has this object."""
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
    """The limit for the next batch. It is lowered after a batch has run out of time, because a conversion can no longer
    be refused once it has left the backlog."""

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
            conversion = self.queue.popleft()
            if not conversion.called:
                batch.append(conversion)
        return batch

    def batch_ended(self, done: list[_Conversion], rest: list[_Conversion], extra_seconds: float) -> None:
        """Put the conversions that a batch has not reached back into the queue, and record the cost of the others.

        :param extra_seconds: further time, which is divided among the conversions in ``done``.
        """
        self.queue.extendleft(reversed(rest))
        if rest:
            self.batch_size = len(done) + 1
        else:
            self.batch_size = _BATCH_CALLS

        for step in dict.fromkeys([each.step for each in done]):
            mean_seconds = fmean([each.seconds for each in done if each.step == step])
            self.measured(step, mean_seconds + extra_seconds / len(done), self._clock.seconds())
        self.check()


def _problem_of(step: ConversionStep) -> ProblemKind:
    return TOO_MANY_QUERIES if step.is_query else TOO_MANY_COMMANDS


class LargeCalls(Part):
    """Runs conversions in a worker, one at a time. They are handed over in batches, since each handover is costly."""

    def __init__(self, node: NodeContext, deadlines: Deadlines) -> None:
        super().__init__(node)
        self._deadlines = deadlines
        self._runner = Runner(node, "large calls")
        self._timer = Timer(node.clock, self._next)
        self._running: list[_Conversion] = []
        self._first = _ConversionBacklog(node, lambda: self._running)
        self._later = _ConversionBacklog(node, lambda: self._running)
        self._later_seconds = 0.0
        """The time that later steps have taken while first steps were waiting. It is added to the first steps' cost."""
        self._bytes = {False: 0, True: 0}
        """By ``is_later``, the size of the conversions that have not ended."""

    def run(self, function: Callable[[], T], size: int, timeout: float, step: ConversionStep) -> Deferred[T]:
        """Call a function that converts ``size`` bytes. The result fails with ``Overloaded`` if it would be late.

        :raises Overloaded: if too many bytes wait.
        """
        running_bytes = sum(
            [each.size for each in self._running if each.step.is_later == step.is_later and not each.called]
        )
        waiting_bytes = self._bytes[step.is_later] - running_bytes
        if waiting_bytes >= _MAX_BYTES:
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
        """Start the next batch, unless one is running."""
        pause = self._runner.pause()
        if pause:
            self._timer.start(pause)
            return
        if self._running:
            return

        batch = self._later.take_batch() or self._first.take_batch()
        self._running = batch
        if not batch:
            return
        if self._runner.hanging_methods():  # each further conversion that hangs would occupy another thread
            self._ended([Failure(Overloaded("conversions that hang", 1))] * len(batch))
            return

        job = Job()
        job.method = "a constructor"
        outcomes: list[object] = []
        steps = self._steps(job, batch, outcomes)
        self._runner.start(job, steps, partial(self._ended, outcomes), partial(self._timed_out, outcomes))

    def _steps(self, job: Job, batch: list[_Conversion], outcomes: list[object]) -> Iterator[None]:
        """Run the conversions of a batch, and append to ``outcomes``. The worker iterates over this generator."""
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
        done = batch[: len(outcomes)]
        rest = batch[len(outcomes) :]

        if batch[0].step.is_later:
            self._later.batch_ended(done, rest, 0.0)
            if self._first.queue:
                self._later_seconds += sum(each.seconds for each in done)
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
        self._running = []
        self._later.queue = deque()
        self._first.queue = deque()
        end_all(waiting, Failure(NodeStopped(self._lifecycle.cause)))
