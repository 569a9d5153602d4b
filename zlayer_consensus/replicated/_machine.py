"""The state machine of a class whose state is its fields."""

from __future__ import annotations

import struct
from collections.abc import AsyncIterator, Callable, Iterator, Mapping
from copy import deepcopy
from hashlib import sha256
from itertools import chain, pairwise, takewhile
from typing import Any, Final

from sortedcontainers import SortedList
from zope.interface import implementer

from .._encoding import cbor
from .._encoding.shapes import Shape
from .._encoding.typed import StateCodec
from ..storage import (
    ApplyContext,
    IExceptionsAreResults,
    IExecutor,
    IMeasured,
    INewCluster,
    InlineExecutor,
    IPlainState,
    IStateMachine,
    IStateThreads,
    IStateTimers,
    IStateTrial,
)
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


@implementer(IStateMachine, IPlainState, IStateTimers, IStateTrial, IStateThreads, INewCluster)
@implementer(IExceptionsAreResults, IMeasured)
class ObjectMachine:
    """An instance of the class, and its timers.

    :raises TypeError: if the type of a field cannot be converted.
    :raises ConversionError: if a default does not have its field's type.
    """

    migrations = ()

    def __init__(self, definition: Definition) -> None:
        self._versions = definition.versions
        self._codecs = {version: StateCodec(each.cls) for version, each in definition.versions.items()}
        self._version = definition.version
        self._is_new = True
        """Whether the state is neither from the cluster's first entry nor from a snapshot."""
        self._make_executor: Callable[[str], IExecutor] = lambda _name: InlineExecutor()
        self._executor = Executor(definition)
        self._timers = _TimerTable()
        self.state: Any = definition.cls()
        self.state_shape = self._codecs[self._version].shape
        self.cluster_shape: Shape | None = None
        self._initial = b"".join(self.snapshot())
        self._size = len(self._initial)
        """The bytes of the state's encoding when it was last hashed or loaded."""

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
        loader = _Loader(self._codecs)
        loader.feed(data)
        self._version, self.state, self._timers = loader.finish()

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        """See :meth:`IStateMachine.snapshot`. The whole state is encoded before the method returns."""
        return iter([chunk for chunk in self.snapshot_steps() if chunk])

    def snapshot_steps(self) -> Iterator[bytes]:
        """See :meth:`IPlainState.snapshot_steps`."""
        yield _record(_VERSION, cbor.dumps(self._version))
        yield from self._timers.chunks()
        yield from (chunk and _record(_FIELDS, chunk) for chunk in self._codecs[self._version].chunks(self.state))

    def digest_steps(self) -> Iterator[bytes]:
        """See :meth:`IPlainState.digest_steps`."""
        total, size = sha256(), 0
        for data in chain(self._timers.chunks(), self._codecs[self._version].hashed_parts(self.state)):
            total.update(data)
            size += len(data)
            yield b""
        self._size = size
        yield total.digest()[:_DIGEST_BYTES]

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        """See :meth:`IStateMachine.restore`."""
        loader = _Loader(self._codecs)
        async for chunk in chunks:
            loader.feed(chunk)
        self._version, self.state, self._timers = loader.finish()
        self._is_new, self._size = False, loader.size

    def measure(self) -> tuple[int, int]:
        """See :meth:`IMeasured.measure`."""
        return len(self._timers.ordered), self._size

    # Versions

    def use_threads(self, make_executor: Callable[[str], IExecutor]) -> None:
        """See :meth:`IStateThreads.use_threads`."""
        self._make_executor = make_executor

    async def on_version(self, context: ApplyContext) -> None:
        """Start with the class of the cluster's first version, or convert the state to a later one."""
        if self._is_new:
            self.state = self._versions[context.version].cls()
        else:
            self.state = await self._converted(context.version, lambda: None)
        self._version, self._is_new = context.version, False

    async def try_version(self, context: ApplyContext, copied: Callable[[], object]) -> None:
        """See :meth:`IStateTrial.try_version`."""
        await self._converted(context.version, copied)

    async def _converted(self, version: int, copied: Callable[[], object]) -> Any:
        executor, first = self._make_executor("conversion"), self._version
        try:
            # Not by its encoding: the new version may be the fix for a state that cannot be saved.
            state = await executor.run(deepcopy, self.state)
            copied()
            return await executor.run(self._convert, state, first, version)
        finally:
            _ = executor.stop()

    def _convert(self, state: Any, first: int, last: int) -> Any:
        for old, new in pairwise(each for each in self._versions if first <= each <= last):
            source, definition = self._codecs[old], self._versions[new]
            if definition.converts_state:
                source, state = self._codecs[new], definition.cls.from_previous(state)
            reader = self._codecs[new].reader()  # so that the state is the same as one from a snapshot
            for chunk in source.chunks(state):
                reader.feed(chunk)
            state = reader.finish()
        return state


def _record(kind: bytes, data: bytes) -> bytes:
    return _HEAD.pack(kind, len(data)) + data


class _Loader:
    """Builds a state and its timers from the chunks of a snapshot."""

    def __init__(self, codecs: Mapping[int, StateCodec]) -> None:
        self._codecs, self._version, self._timers = codecs, 0, _TimerTable()
        self.size = 0

    def feed(self, chunk: bytes) -> None:
        end = 0
        self.size += len(chunk)
        while end < len(chunk):
            kind, size = _HEAD.unpack_from(chunk, end)
            end += _HEAD.size + size
            data = chunk[end - size : end]
            if kind == _VERSION:
                self._version = cbor.loads(data)
                self._fields = self._codecs[self._version].reader()
            elif kind == _TIMERS:
                for due_ms, call in cbor.loads(data):
                    self._timers.set(call, due_ms)
            elif kind == _FIELDS:
                self._fields.feed(data)
            else:
                raise ValueError("it was written by another kind of state machine")

    def finish(self) -> tuple[int, Any, _TimerTable]:
        return self._version, self._fields.finish(), self._timers
