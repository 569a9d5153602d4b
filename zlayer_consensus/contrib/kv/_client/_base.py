"""The interface to the key-value store that all clients share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator
from typing import Any, Final, overload

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from ...._util.clock import monotonic
from ...._util.deferreds import for_caller
from ....client import deferred_method
from .._model import (
    Command,
    Compact,
    CompactResult,
    Delete,
    DeleteResult,
    Grant,
    HistoryResult,
    KeepAlive,
    KeyValue,
    LeaseResult,
    Put,
    PutResult,
    Range,
    RangeResult,
    ResizeHistory,
    Result,
    Revoke,
    TimeToLive,
    Txn,
    TxnResult,
    Watch,
    to_bytes,
)
from ._backend import Backend, OpenWatch
from ._keys import Keys, range_of
from ._lease import Lease
from ._lock import Election, Lock
from ._watch import WatchStream

_SHORTEST_PROGRESS: Final = 0.1


class BaseKeyValueClient(ABC):
    """The calls that :class:`KeyValueClient` and :class:`LocalClient` share, written on four primitives.

    :param clock: for all timeouts, pauses and leases. If it is a reactor, the time is read from a monotonic clock.
    :param timeout: the default timeout of each call.
    """

    def __init__(self, clock: IReactorTime, timeout: float = 10.0) -> None:
        self.clock = monotonic(clock)
        self._backend = Backend(self.clock, timeout, self._execute, self._range, self._open_watch)

    # The primitives. They get valid requests.

    @abstractmethod
    async def _execute(self, command: Command, timeout: float, silence: float | None) -> Result:
        """Execute a command exactly once, with as many attempts as fit into the timeout.

        :param silence: seconds after which the first attempt is given up for one at another node; None for the default.
        """

    @abstractmethod
    async def _range(self, request: Range, stale: bool, timeout: float) -> RangeResult:
        """Read a range of any size; linearizably, unless ``stale``."""

    @abstractmethod
    async def _open_watch(self, request: Watch, timeout: float) -> OpenWatch:
        """Open a watch at a node, if possible not at the one where a watch has just failed."""

    @abstractmethod
    async def _disconnect(self) -> None:
        """Fail the calls of the other primitives that are in progress, and free all resources. Idempotent."""

    @for_caller
    def close(self) -> Deferred[None]:
        """End all calls, watches, leases and locks, and close all connections.

        Calls in progress and later ones fail with :exc:`~zlayer_consensus.errors.ClientClosed`. A write that was sent
        already fails with :exc:`~zlayer_consensus.errors.OutcomeUnknown`, because it may still happen.

        Leases and locks that are still held are lost, but not revoked, because their work may still be running. The
        cluster ends them after their time to live. Contenders that wait for a lock leave its queue. If such a
        revocation is in progress, it gets one second before the calls are ended.
        """

        async def run() -> None:
            self._backend.check_thread()
            await self._backend.close()
            await self._disconnect()

        return Deferred.fromCoroutine(run())

    # Keys

    get = deferred_method(Keys.get, "_backend")
    put = deferred_method(Keys.put, "_backend")
    delete = deferred_method(Keys.delete, "_backend")
    delete_prefix = deferred_method(Keys.delete_prefix, "_backend")
    range = deferred_method(Keys.range, "_backend")
    txn = deferred_method(Keys.txn, "_backend")
    compact = deferred_method(Keys.compact, "_backend")

    def scan(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str = b"",
        end: bytes | str = b"",
        revision: int = 0,
        stale: bool = False,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over the keys that start with ``prefix``, from ``start`` up to but not including ``end``, in pages.

        All are read as of ``revision``; 0 is the newest. With ``stale``, they come from a member's local state.
        Each page is read with :meth:`range`, within the client's ``timeout``, and the iteration raises its errors.

        :raises DomainError: with the reason ``compacted`` or ``future_revision``, if the store lacks the revision. A
            slow scan gets the first one, too, once the store's history no longer reaches back to its first page.
        :raises RuntimeError: if you go on after an error or a cancelled wait. Start a new scan instead.
        """
        return self._backend.scan(prefix, start=start, end=end, revision=revision, stale=stale)

    @overload
    def execute(self, command: Put, *, timeout: float | None = None) -> Deferred[PutResult]: ...
    @overload
    def execute(self, command: Delete | Revoke, *, timeout: float | None = None) -> Deferred[DeleteResult]: ...
    @overload
    def execute(self, command: Range, *, timeout: float | None = None) -> Deferred[RangeResult]: ...
    @overload
    def execute(self, command: Txn, *, timeout: float | None = None) -> Deferred[TxnResult]: ...
    @overload
    def execute(self, command: Compact, *, timeout: float | None = None) -> Deferred[CompactResult]: ...
    @overload
    def execute(self, command: ResizeHistory, *, timeout: float | None = None) -> Deferred[HistoryResult]: ...
    @overload
    def execute(
        self, command: Grant | KeepAlive | TimeToLive, *, timeout: float | None = None
    ) -> Deferred[LeaseResult]: ...

    @for_caller
    def execute(self, command: Command, *, timeout: float | None = None) -> Deferred[Any]:
        """Execute ``command``, a request such as ``kv.Put`` with all its options, and return its result.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises DomainError: if the store refuses it.
        """
        return Deferred.fromCoroutine(self._backend.execute(command, timeout))

    # Coordination

    def watch(
        self,
        key: bytes | str,
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
        progress_seconds: float = 5.0,
    ) -> WatchStream:
        """Return a watch of a key. It has not started yet.

        :param prefix: watch all keys that start with ``key``.
        :param start_revision: the first revision to report; 0 for the changes after the watch has started.
        :param prev_kv: whether each event also has the key as it was before.
        :param progress_seconds: after so long without an event, the node has to confirm that it is up to date. If it
            has not done so a few seconds later, the watch moves to another one.
        :raises ValueError: if ``progress_seconds`` is less than 0.1.
        """
        if not progress_seconds >= _SHORTEST_PROGRESS:
            raise ValueError(f"progress_seconds must be at least {_SHORTEST_PROGRESS}")
        keys = range_of(key) if prefix else Range(key)
        request = Watch(
            keys.key, keys.range_end, start_revision, prev_kv, progress_seconds=progress_seconds, require_leader=True
        )
        return WatchStream(self._backend, request)

    def lease(self, ttl: int = 10) -> Lease:
        """Return a lease that renews itself. It is not granted yet.

        :param ttl: the seconds for which it outlasts a holder that has crashed.
        :raises ValueError: if ``ttl`` is not a whole number of at least 2.
        """
        return Lease(self._backend, ttl)

    def lock(self, name: bytes | str, *, ttl: int = 10, timeout: float | None = None, value: bytes | str = b"") -> Lock:
        """Return a lock. It is not acquired yet.

        :param name: the keys directly below ``name + b"/"`` belong to the lock. Other names, also ``name/other``, are
            independent of it.
        :param ttl: the seconds for which it outlasts a holder that has crashed. The lock is lost if the cluster is not
            available for about half as long.
        :param timeout: the seconds to wait for the lock; None for no limit. With 0, it is only taken if it is free.
        :param value: the value of this contender's key, which can tell others who it is.
        :raises ValueError: if the name is empty, or ``ttl`` or ``timeout`` is invalid.
        """
        return Lock(self._backend, to_bytes(name), to_bytes(value), ttl, timeout)

    def election(self, name: bytes | str, *, ttl: int = 10) -> Election:
        """Return the election with this ``name``. A leader that has crashed is replaced after ``ttl`` seconds."""
        return Election(self._backend, to_bytes(name), ttl)
