"""The state machine store with snapshots in files."""

from __future__ import annotations

import os
from collections.abc import Callable
from typing import Any, TypeVar, overload

from twisted.internet.defer import Deferred, succeed
from zope.interface import implementer

from ...errors import ConfigError
from ...raft import LogId, SnapshotPoint
from .._executor import IExecutor, ThreadExecutor
from .._function_machine import as_state_machine
from ..files import IFileSystem, RealFileSystem
from ..interfaces import ApplyContext, IStateMachine, IStateMachineStore, Manifest
from ._store import SnapshotStore
from ._streams import BUFFER_BYTES, ReaderParts, ReceiverParts, WriterParts
from .files import PartsReceiver, PartsWriter, SnapshotDirectory
from .format import PART_BYTES
from .parts import PartsReader

_S = TypeVar("_S")


@implementer(IStateMachineStore)
class FileStateMachine(SnapshotStore):
    """A snapshot store, despite its name: it wraps the application's state machine, and keeps its snapshots in files.

    Each snapshot is a directory ``<directory>/snap/<index>-<term>/``. The application is given in one of two forms::

        FileStateMachine(directory, machine, reactor=reactor)
        FileStateMachine(directory, initial_state, apply, reactor=reactor)

    If the newest snapshot is damaged, the store refuses to open, and never falls back to an older one: it cannot know
    whether the log still reaches back to that one. An operator can move the damaged directory away to let the node try.
    The node refuses to start if the log has a gap.

    Only snapshots are written to disk, so applying a command costs no disk access here. After a restart, the state is
    rebuilt from the newest snapshot and the log after it.

    A machine that provides :class:`IWorkingDirectory` gets ``<directory>/work/``, whose contents are deleted when the
    store is opened and closed. If ``file_system`` is given, it gets a temporary directory instead.

    :param directory: the directory. It is created if it is missing, but its parent must exist. It can be the same as
        the log's directory.
    :param machine: an object that provides :class:`IStateMachine`.
    :param initial_state: the initial state of every replica; see :class:`FunctionStateMachine`.
    :param apply: ``apply(state, command)`` or ``apply(state, command, context)``; changes ``state`` in place.
    :param state_type: the state's type for conversion, for example ``dict[str, Job]``.
    :param exceptions_are_results: set this only if ``apply`` changes nothing when it raises; see
        :class:`FunctionStateMachine`.
    :param next_timer: ``next_timer(state)``, for an application with timers; see :class:`FunctionStateMachine`.
    :param on_timer: ``on_timer(state, context)``, together with ``next_timer``.
    :param reactor: provides a thread for the store, unless ``executor`` is given.
    :param executor: runs the blocking calls, strictly in order. The caller has to stop it.
    :param file_system: the file system to use; by default, the real one.
    :param keep: number of snapshots to keep. Snapshots with open readers are kept in addition.
    :param part_bytes: maximum size of a part.
    :param buffer_bytes: size of the buffer for writing, and of the chunks for reading.
    :param reserve: whether to reserve disk space for the next snapshot, so that no other program can take it.
    :raises TypeError: if the arguments match neither form.
    :raises ConfigError: if a setting is invalid.
    """

    @overload
    def __init__(
        self,
        directory: str | os.PathLike[str],
        machine: IStateMachine,
        *,
        reactor: Any = ...,
        executor: IExecutor | None = ...,
        file_system: IFileSystem | None = ...,
        keep: int = ...,
        part_bytes: int = ...,
        buffer_bytes: int = ...,
        reserve: bool = ...,
    ) -> None: ...

    @overload
    def __init__(
        self,
        directory: str | os.PathLike[str],
        initial_state: _S,
        apply: Callable[[_S, Any], Any] | Callable[[_S, Any, ApplyContext], Any],
        *,
        state_type: Any = ...,
        exceptions_are_results: bool = ...,
        next_timer: Callable[[_S], int | None] | None = ...,
        on_timer: Callable[[_S, ApplyContext], object] | None = ...,
        reactor: Any = ...,
        executor: IExecutor | None = ...,
        file_system: IFileSystem | None = ...,
        keep: int = ...,
        part_bytes: int = ...,
        buffer_bytes: int = ...,
        reserve: bool = ...,
    ) -> None: ...

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *application: Any,
        reactor: Any = None,
        executor: IExecutor | None = None,
        file_system: IFileSystem | None = None,
        keep: int = 2,
        part_bytes: int = PART_BYTES,
        buffer_bytes: int = BUFFER_BYTES,
        reserve: bool = True,
        **named: Any,
    ) -> None:
        machine = as_state_machine(*application, **named)
        if not 1 <= part_bytes <= PART_BYTES:
            raise ConfigError("part_bytes", part_bytes, f"must be between 1 and {PART_BYTES}")
        own = executor is None
        if executor is None:
            if reactor is None:
                raise ConfigError("executor", None, "is needed if there is no reactor")
            executor = ThreadExecutor(reactor, "snapshots")
        path = os.fspath(directory).rstrip("/") or "/"
        working_directory = os.path.join(path, "work") if file_system is None else None
        super().__init__(machine, executor, own, keep, buffer_bytes, working_directory)
        files = RealFileSystem(lambda: self._state != "closed")
        self.syncs = files.syncs
        """How long the syncs of the real file system take."""
        self._directory = SnapshotDirectory(file_system or files, path, buffer_bytes)
        self._part_bytes = part_bytes
        self._reserve = reserve

    def _recover(self) -> tuple[Manifest | None, tuple[LogId, ...]]:
        return self._directory.open(self._keep)

    def _writer_parts(self, point: SnapshotPoint) -> WriterParts:
        return PartsWriter(self._directory, point.last, self._part_bytes)

    def _reader_parts(self, manifest: Manifest) -> ReaderParts:
        directory = self._directory
        return PartsReader(directory.files, directory.path_of(manifest.point.last), manifest, directory.block_bytes)

    def _receiver_parts(self, manifest: Manifest) -> ReceiverParts:
        return PartsReceiver(self._directory, manifest)

    def _remove(self, position: LogId) -> None:
        self._directory.remove(position)

    @property
    def reserved_bytes(self) -> int:
        """See :attr:`IStateMachineStore.reserved_bytes`."""
        return self._directory.reserve.size

    def reserve_space(self, size: int, keep: int) -> Deferred[None]:
        """See :meth:`IStateMachineStore.reserve_space`."""
        return super().reserve_space(size, keep) if self._reserve else succeed(None)

    def _reserve_space(self, size: int, keep: int) -> None:
        self._directory.reserve.hold(size, keep)

    def _release(self) -> None:
        self._directory.release()
