"""Converts calls of clients in a worker, if their size, constructors or validators could block the event loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
from functools import partial
from traceback import FrameSummary
from typing import Any, Final, TypeVar

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ...errors import ConversionError, DeadlineExceeded, NodeStopped, Overloaded
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._base._deadlines import Deadlines
from .._base._lifecycle import end_all
from ._runner import Job, Runner, time_limit_error

T = TypeVar("T")

_MAX_BYTES: Final = 16 << 20
"""If this much waits, further conversions are refused."""
_BATCH_CALLS, _BATCH_SECONDS = 128, 0.01
"""A batch ends at one of these limits."""


class _Conversion(Deferred[Any]):
    """A conversion whose result a caller waits for. Cancelling it ends the wait."""

    def __init__(self, function: Callable[[], object], size: int, timeout: float, deadline: float) -> None:
        super().__init__()
        self.function = function
        """Deleted when it is no longer needed, since its deadline keeps this object for a while."""
        self.size = size
        self.timeout = timeout
        self.deadline = deadline

    def expire(self) -> None:
        """Fail, because the deadline has passed."""
        self.errback(DeadlineExceeded("the conversion of a call", self.timeout))


class LargeCalls(Part):
    """Runs one conversion at a time. Those that wait go to the worker together, since each transfer is costly."""

    def __init__(self, node: NodeContext, deadlines: Deadlines) -> None:
        super().__init__(node)
        self._deadlines = deadlines
        self._runner = Runner(node, "large calls")
        self._timer = Timer(node.clock, self._next)
        self._queue: deque[_Conversion] = deque()
        self._bytes = 0
        self._running: list[_Conversion] = []

    def run(self, function: Callable[[], T], size: int, timeout: float) -> Deferred[T]:
        """Call a function that converts so many bytes.

        :raises Overloaded: if too many bytes wait.
        """
        if self._bytes >= _MAX_BYTES:
            raise Overloaded("bytes of large calls", _MAX_BYTES)
        conversion = _Conversion(function, size, timeout, self._clock.seconds() + timeout)
        self._deadlines.add(conversion, in_order=False)
        self._queue.append(conversion)
        self._bytes += size
        self._next()
        return conversion

    def _next(self) -> None:
        if pause := self._runner.pause():
            self._timer.start(pause)
            return
        if self._running:
            return
        taken = [self._queue.popleft() for _ in range(min(len(self._queue), _BATCH_CALLS))]
        self._bytes -= sum(each.size for each in taken)
        self._running = taken
        if taken and self._runner.hanging_methods():  # each further one would take another thread
            self._ended([Failure(Overloaded("conversions that hang", 1))] * len(taken))
        elif taken:
            job, outcomes = Job(), list[object]()
            job.method = "a constructor"
            steps = self._steps(job, [None if each.called else each.function for each in taken], outcomes)
            self._runner.start(job, steps, partial(self._ended, outcomes), partial(self._timed_out, outcomes))

    def _steps(self, job: Job, functions: list[Callable[[], object] | None], outcomes: list[object]) -> Iterator[None]:
        end = self._clock.seconds() + _BATCH_SECONDS
        for function in functions:
            try:
                outcome = None if function is None else function()
            except Exception:
                outcome = Failure()
            except BaseException as error:  # also SystemExit: it must not end the thread
                outcome = Failure(ConversionError("call", "declared", type(error).__name__))
            yield
            outcomes.append(outcome)
            if job.is_revoked or self._clock.seconds() >= end:
                return

    def _timed_out(self, outcomes: list[object], _stack: list[FrameSummary]) -> None:
        problem = str(time_limit_error(self._config.method_timeout, ""))
        self._ended([*outcomes, Failure(ConversionError("call", "declared", problem))])

    def _ended(self, outcomes: list[object]) -> None:
        """Pass on the outcomes of the first conversions of the batch, and put the others back."""
        batch, self._running = self._running, []
        self._queue.extendleft(reversed(rest := batch[len(outcomes) :]))
        self._bytes += sum(each.size for each in rest)
        self._timer.start(0)
        for conversion, outcome in zip(batch, outcomes, strict=False):
            del conversion.function
            if not conversion.called:
                conversion.callback(outcome)
        outcomes.clear()  # the runner keeps this list until its next job

    def stop(self) -> None:
        """Fail all conversions with ``NodeStopped``."""
        self._runner.stop()
        waiting, self._running, self._queue = [*self._running, *self._queue], [], deque()
        end_all(waiting, Failure(NodeStopped(self._lifecycle.cause)))
