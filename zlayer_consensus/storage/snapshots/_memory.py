"""The state machine store with snapshots in memory."""

from __future__ import annotations

import hashlib
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from typing import Any, TypeVar, overload

from zope.interface import implementer

from ...raft import LogId, SnapshotPoint
from .._executor import InlineExecutor
from .._function_machine import FunctionStateMachine, as_state_machine
from ..interfaces import ApplyContext, IStateMachine, IStateMachineStore, Manifest
from ._store import SnapshotStore
from ._streams import ReaderParts, ReceiverParts, WriterParts
from .format import PART_BYTES, FrameReader

_S = TypeVar("_S")


@implementer(IStateMachineStore)
class MemStateMachine(SnapshotStore):
    """A snapshot store, despite its name: it wraps the application's state machine, and keeps its snapshots in memory.

    Use it for tests, and for data that may be lost with the process. The application is given in one of two forms:
    ``MemStateMachine(machine)``, or ``MemStateMachine(initial_state, apply)``. Every call completes at once. To
    simulate a restart of the process, use :meth:`reopened`. A machine that provides :class:`IWorkingDirectory` gets a
    temporary directory.

    :param machine: an object that provides :class:`IStateMachine`.
    :param initial_state: the initial state of every replica; see :class:`FunctionStateMachine`.
    :param apply: ``apply(state, command)`` or ``apply(state, command, context)``; changes ``state`` in place.
    :param state_type: the state's type for conversion, for example ``dict[str, Job]``.
    :param exceptions_are_results: set this only if ``apply`` changes nothing when it raises; see
        :class:`FunctionStateMachine`.
    :param next_timer: ``next_timer(state)``, for an application with timers; see :class:`FunctionStateMachine`.
    :param on_timer: ``on_timer(state, context)``, together with ``next_timer``.
    :param keep: number of snapshots to keep. Snapshots with open readers are kept in addition.
    :raises TypeError: if the arguments match neither form.
    """

    @overload
    def __init__(self, machine: IStateMachine, *, keep: int = ...) -> None: ...

    @overload
    def __init__(
        self,
        initial_state: _S,
        apply: Callable[[_S, Any], Any] | Callable[[_S, Any, ApplyContext], Any],
        *,
        state_type: Any = ...,
        exceptions_are_results: bool = ...,
        next_timer: Callable[[_S], int | None] | None = ...,
        on_timer: Callable[[_S, ApplyContext], object] | None = ...,
        keep: int = ...,
    ) -> None: ...

    def __init__(self, *application: Any, keep: int = 2, **named: Any) -> None:
        machine = as_state_machine(*application, **named)
        super().__init__(machine, InlineExecutor(), True, keep)
        self._snapshots: dict[LogId, _Snapshot] = {}

    def reopened(self, machine: IStateMachine | None = None) -> MemStateMachine:
        """Return a new store with this one's snapshots, not yet open. This one must not be used afterwards.

        :param machine: the application in its initial state. It can be omitted if this store has an ``apply`` function.
        :raises TypeError: if ``machine`` is needed and missing.
        """
        if machine is None:
            if not isinstance(self.machine, FunctionStateMachine):
                raise TypeError(f"give a new {type(self.machine).__qualname__}: the old one has the old state")
            machine = self.machine.fresh()
        other = MemStateMachine(machine, keep=self._keep)
        other._snapshots = self._snapshots
        return other

    def _recover(self) -> tuple[Manifest | None, tuple[LogId, ...]]:
        positions = tuple(sorted(self._snapshots, key=lambda position: position.index))
        return (self._snapshots[positions[-1]].manifest if positions else None), positions

    def _writer_parts(self, point: SnapshotPoint) -> WriterParts:
        return _Writer(self._snapshots)

    def _reader_parts(self, manifest: Manifest) -> ReaderParts:
        return _Reader(self._snapshots[manifest.point.last])

    def _receiver_parts(self, manifest: Manifest) -> ReceiverParts:
        return _Receiver(self._snapshots, manifest)

    def _remove(self, position: LogId) -> None:
        del self._snapshots[position]

    def _reserve_space(self, size: int, keep: int) -> None:
        """Do nothing: there is no disk."""

    def _release(self) -> None:
        """Do nothing: there is no lock."""


@dataclass(frozen=True, slots=True)
class _Snapshot:
    manifest: Manifest
    parts: tuple[bytes, ...]


def _publish(snapshots: dict[LogId, _Snapshot], manifest: Manifest, parts: list[bytes]) -> Manifest:
    return snapshots.setdefault(manifest.point.last, _Snapshot(manifest, tuple(parts))).manifest


class _Writer:
    def __init__(self, snapshots: dict[LogId, _Snapshot]) -> None:
        self._snapshots = snapshots
        self._parts: list[bytes] = []
        self._frames: list[bytes] = []
        self._size = 0

    def append(self, frames: list[bytes]) -> None:
        for each in frames:
            if self._size + len(each) > PART_BYTES:
                self._end_part()
            self._frames.append(each)
            self._size += len(each)

    def _end_part(self) -> None:
        if self._frames:
            self._parts.append(b"".join(self._frames))
            self._frames, self._size = [], 0

    def publish(self, frames: list[bytes], point: SnapshotPoint) -> Manifest:
        self.append(frames)
        self._end_part()
        manifest = Manifest(point, tuple((len(part), hashlib.sha256(part).digest()) for part in self._parts))
        return _publish(self._snapshots, manifest, self._parts)

    def discard(self) -> None:
        self._parts, self._frames, self._size = [], [], 0


class _Reader:
    def __init__(self, snapshot: _Snapshot) -> None:
        self._parts = snapshot.parts
        self._left = deque(snapshot.parts)

    def read(self, part: int, offset: int, size: int) -> bytes:
        return self._parts[part][offset : offset + size]

    def chunks(self) -> list[bytes]:
        if not self._left:
            return []
        part = self._left.popleft()
        return FrameReader(len(part)).feed(part)


class _Receiver:
    def __init__(self, snapshots: dict[LogId, _Snapshot], manifest: Manifest) -> None:
        self._snapshots = snapshots
        self._manifest = manifest
        self._parts: list[bytes] = []
        self._data = bytearray()

    def write(self, part: int, offset: int, data: bytes) -> None:
        self._data += data
        size, digest = self._manifest.parts[part]
        if len(self._data) < size:
            return
        whole, self._data = bytes(self._data), bytearray()
        try:
            if hashlib.sha256(whole).digest() != digest:
                raise ValueError("its SHA-256 digest does not match the manifest")
            frames = FrameReader(size)
            frames.feed(whole)
            frames.finish()
        except ValueError as error:
            raise ValueError(f"part {part} was not received as announced: {error}") from error
        self._parts.append(whole)

    def publish(self, manifest: Manifest) -> Manifest:
        return _publish(self._snapshots, manifest, self._parts)

    def discard(self) -> None:
        self._parts, self._data = [], bytearray()
