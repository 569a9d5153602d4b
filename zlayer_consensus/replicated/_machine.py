"""The state machine of a class whose state is its fields."""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Iterator
from hashlib import sha256
from itertools import takewhile
from typing import Any, Final

from sortedcontainers import SortedList
from zope.interface import implementer

from .._encoding import cbor
from .._encoding.shapes import Shape
from .._encoding.typed import StateCodec
from ..storage import ApplyContext, IExceptionsAreResults, INewCluster, IPlainState, IStateMachine, IStateTimers
from ._definition import Definition
from ._executor import Executor

_VERSION, _TIMERS, _FIELDS = b"V", b"T", b"F"
"""The kinds of records in a snapshot. The version comes first."""
_HEAD: Final = struct.Struct("<cI")
"""The kind and the length of a record. A chunk has whole records."""
_CHUNK_TIMERS, _CHUNK_BYTES = 1000, 256 << 10
_DIGEST_BYTES: Final = 16


class _TimerTable:
    """A :class:`~._running.TimerStore` in memory."""

    def __init__(self) -> None:
        self._deadlines: dict[bytes, int] = {}
        self.ordered: SortedList[tuple[int, bytes]] = SortedList()

    def set(self, call: bytes, due_ms: int) -> None:
        self.cancel(call)
        self._deadlines[call] = due_ms
        self.ordered.add((due_ms, call))

    def cancel(self, call: bytes) -> bool:
        due_ms = self._deadlines.pop(call, None)
        if due_ms is not None:
            self.ordered.remove((due_ms, call))
        return due_ms is not None

    def due(self, now_ms: int, limit: int) -> list[bytes]:
        return [call for _, call in takewhile(lambda timer: timer[0] <= now_ms, self.ordered.islice(0, limit))]

    def chunks(self) -> Iterator[bytes]:
        batch, size = [], 0
        for number, timer in enumerate(self.ordered, 1):
            batch.append(list(timer))
            size += len(timer[1])
            if len(batch) == _CHUNK_TIMERS or size >= _CHUNK_BYTES or number == len(self.ordered):
                yield _record(_TIMERS, cbor.dumps(batch, canonical=False))
                batch, size = [], 0


@implementer(IStateMachine, IPlainState, IStateTimers, INewCluster, IExceptionsAreResults)
class ObjectMachine:
    """An instance of the class, and its timers.

    :raises TypeError: if the type of a field cannot be converted.
    :raises ConversionError: if a default does not have its field's type.
    """

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        self._executor = Executor(definition)
        self._codec = StateCodec(definition.cls)
        self._timers = _TimerTable()
        self.state: Any = definition.cls()
        self.state_shape = self._codec.shape
        self.cluster_shape: Shape | None = None
        self._initial = b"".join(self.snapshot())

    def apply(self, command: Any, context: ApplyContext) -> Any:
        """See :meth:`IStateMachine.apply`."""
        return self._executor.command(self.state, command, context, self._timers)

    def answer(self, query: Any) -> Any:
        """Return the result of a query."""
        return self._executor.query(self.state, query)

    def next_timer(self) -> int | None:
        """See :meth:`IStateTimers.next_timer`."""
        return self._timers.ordered[0][0] if self._timers.ordered else None

    def on_timer(self, context: ApplyContext) -> Any:
        """See :meth:`IStateTimers.on_timer`."""
        return self._executor.timers(self.state, context, self._timers, lambda run: run())

    def on_new_cluster(self, context: ApplyContext) -> None:
        """See :meth:`INewCluster.on_new_cluster`."""
        self._executor.new_cluster(self.state, context, self._timers)

    def encode_initial_state(self) -> bytes:
        """See :meth:`IPlainState.encode_initial_state`."""
        return self._initial

    def start_from(self, data: bytes) -> None:
        """See :meth:`IPlainState.start_from`."""
        loader = _Loader(self._codec)
        loader.feed(data)
        self.state, self._timers = loader.finish()

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        """See :meth:`IStateMachine.snapshot`. The whole state is encoded before the method returns."""
        return iter([chunk for chunk in self.snapshot_steps() if chunk])

    def snapshot_steps(self) -> Iterator[bytes]:
        """See :meth:`IPlainState.snapshot_steps`."""
        yield _record(_VERSION, cbor.dumps(self._definition.version))
        yield from self._timers.chunks()
        yield from (chunk and _record(_FIELDS, chunk) for chunk in self._codec.chunks(self.state, self.cluster_shape))

    def digest_steps(self) -> Iterator[bytes]:
        """See :meth:`IPlainState.digest_steps`."""
        total = sha256()
        for steps in (self._timers.chunks(), self._codec.digest(self.state)):
            for data in steps:
                total.update(data)
                yield b""
        yield total.digest()[:_DIGEST_BYTES]

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        """See :meth:`IStateMachine.restore`."""
        loader = _Loader(self._codec)
        async for chunk in chunks:
            loader.feed(chunk)
        self.state, self._timers = loader.finish()


def _record(kind: bytes, data: bytes) -> bytes:
    return _HEAD.pack(kind, len(data)) + data


class _Loader:
    """Builds a state and its timers from the chunks of a snapshot."""

    def __init__(self, codec: StateCodec) -> None:
        self._fields, self._timers = codec.reader(), _TimerTable()

    def feed(self, chunk: bytes) -> None:
        end = 0
        while end < len(chunk):
            kind, size = _HEAD.unpack_from(chunk, end)
            end += _HEAD.size + size
            data = chunk[end - size : end]
            if kind == _TIMERS:
                for due_ms, call in cbor.loads(data):
                    self._timers.set(call, due_ms)
            elif kind == _FIELDS:
                self._fields.feed(data)
            elif kind != _VERSION:
                raise ValueError("it was written by another kind of state machine")

    def finish(self) -> tuple[Any, _TimerTable]:
        return self._fields.finish(), self._timers
