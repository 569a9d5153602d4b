"""Converts calls of clients in a worker, if their size, constructors or validators could block the event loop."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterator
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


class _Conversion(Deferred[Any]):
    """A conversion whose result a caller waits for. Cancelling it ends the wait."""

    def __init__(self, function: Callable[[], object], size: int, timeout: float, deadline: float) -> None:
        super().__init__()
        self.function: Callable[[], object] | None = function
        """None once it has left the queue, since its deadline keeps this object for a while."""
        self.size = size
        self.timeout = timeout
        self.deadline = deadline

    def expire(self) -> None:
        """Fail, because the deadline has passed."""
        self.errback(DeadlineExceeded("the conversion of a call", self.timeout))


class LargeCalls(Part):
    """Runs one conversion at a time."""

    def __init__(self, node: NodeContext, deadlines: Deadlines) -> None:
        super().__init__(node)
        self._deadlines = deadlines
        self._runner = Runner(node, "large calls")
        self._timer = Timer(node.clock, self._next)
        self._queue: deque[_Conversion] = deque()
        self._bytes = 0
        self._running: _Conversion | None = None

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
        while self._queue and self._running is None:
            conversion = self._queue.popleft()
            function, conversion.function = conversion.function, None
            self._bytes -= conversion.size
            if function is None or conversion.called:
                continue
            if self._runner.hanging_methods():  # each further one would take another thread
                conversion.errback(Overloaded("conversions that hang", 1))
            else:
                self._running = conversion
                self._start(function)

    def _start(self, function: Callable[[], object]) -> None:
        outcomes: list[object] = []

        def steps() -> Iterator[None]:
            try:
                outcomes.append(function())
            except Exception:
                outcomes.append(Failure())
            except BaseException as error:  # also SystemExit: it must not end the thread
                outcomes.append(Failure(ConversionError("call", "declared", type(error).__name__)))
            yield

        job = Job()
        job.method = "a constructor"
        self._runner.start(job, steps(), lambda: self._ended(outcomes[0]), self._timed_out)

    def _timed_out(self, _stack: list[FrameSummary]) -> None:
        problem = str(time_limit_error(self._config.method_timeout, ""))
        self._ended(Failure(ConversionError("call", "declared", problem)))

    def _ended(self, outcome: object) -> None:
        conversion, self._running = self._running, None
        self._timer.start(0)
        if conversion is not None and not conversion.called:
            conversion.callback(outcome)

    def stop(self) -> None:
        """Fail all conversions with ``NodeStopped``."""
        self._runner.stop()
        waiting, self._running, self._queue = [*filter(None, [self._running]), *self._queue], None, deque()
        end_all(waiting, Failure(NodeStopped(self._lifecycle.cause)))
