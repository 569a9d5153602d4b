"""Records the operations of clients, and enforces the rules that a verdict depends on."""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterable
from typing import Any

from ._model import Operation


class HistoryError(ValueError):
    """A recorded event contradicts the earlier ones, which would make the history worthless."""


class History:
    """A recorder of operations.

    Call :meth:`invoke` *before* a request is sent, and :meth:`ok`, :meth:`fail` or :meth:`unknown` *after* its reply
    has arrived. All times must come from one monotonic clock. Events at equal times keep their order: a later one gets
    the next larger float as its time.

    The verdict depends on the right choice between the three. Use :meth:`ok` for every reply, also for a refused
    compare-and-swap, which shows that the value was a different one. Use :meth:`fail` only if the operation certainly
    had no effect, and never will have one. Use :meth:`unknown` for all others, such as timeouts. Operations that have
    not ended when the history is read count as unknown, too.

    :param reads: the functions that never change the state. The history omits them if their outcome is unknown.
    """

    def __init__(self, reads: Iterable[str] = ("read", "get")) -> None:
        self._reads = frozenset(reads)
        self._operations: dict[int, Operation] = {}
        self._open: dict[Hashable, int] = {}
        self._retired: set[Hashable] = set()
        self._next = 0
        self._clock = -math.inf
        self._last = -math.inf

    def __len__(self) -> int:
        """Return the number of operations that :meth:`operations` returns."""
        return len(self.operations())

    def invoke(self, process: Hashable, function: str, key: Hashable, argument: Any, time: float) -> int:
        """Start an operation, and return the handle with which to end it.

        :raises ValueError: if the process has another operation in progress, or had one of unknown outcome, which may
            still take effect. The client has to continue as another process then.
        """
        if process in self._retired:
            raise HistoryError(
                f"process {process!r} had an operation of unknown outcome; what it does next needs another process"
            )
        if process in self._open:
            raise HistoryError(f"process {process!r} calls {function!r} while another operation of it is in progress")
        handle = self._next
        self._operations[handle] = Operation(process, self._tick(time), math.inf, function, key, argument)
        self._open[process] = handle
        self._next += 1
        return handle

    def ok(self, handle: int, result: Any, time: float, index: int | None = None) -> None:
        """End an operation with its result.

        :param index: see :class:`Operation`.
        :raises ValueError: if the operation has ended before, or the time goes back.
        """
        operation = self._pending(handle)
        operation.return_time = self._tick(time)
        operation.result = result
        operation.index = index
        del self._open[operation.process]

    def fail(self, handle: int) -> None:
        """End an operation that had no effect and never will have one. It is removed from the history.

        :raises ValueError: if the operation has ended before.
        """
        operation = self._pending(handle)
        del self._open[operation.process]
        del self._operations[handle]

    def unknown(self, handle: int, index: int | None = None) -> None:
        """End an operation that may or may not take effect. Its process must not be used again.

        :param index: the index of its log entry, if it is known from another source. It speeds up the check.
        :raises ValueError: if the operation has ended before.
        """
        operation = self._pending(handle)
        operation.index = index
        del self._open[operation.process]
        self._retired.add(operation.process)
        if operation.function in self._reads:
            del self._operations[handle]

    def operations(self) -> list[Operation]:
        """Return all operations so far, in the order of their calls."""
        return [each for each in self._operations.values() if not (each.unknown and each.function in self._reads)]

    def _pending(self, handle: int) -> Operation:
        operation = self._operations.get(handle)
        if operation is None or self._open.get(operation.process) != handle:
            raise HistoryError(f"operation {handle} is not in progress")
        return operation

    def _tick(self, time: float) -> float:
        if not self._clock <= time < math.inf:
            raise HistoryError(f"the time goes from {self._clock} to {time}")
        self._clock = time
        self._last = max(time, math.nextafter(self._last, math.inf))
        return self._last
