"""The interface to the key-value store that all clients share."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import AsyncIterator, Sequence
from typing import Any, Final, overload

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from ..._util.clock import monotonic
from ...errors import RequestRefused
from .._model import (
    MAX_RANGE_KEYS,
    MAX_RESULT_BYTES,
    TO_THE_END,
    Command,
    Compact,
    CompactResult,
    Compare,
    Delete,
    DeleteResult,
    Grant,
    HistoryResult,
    KeepAlive,
    KeyValue,
    LeaseResult,
    Operation,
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
    prefix_end,
    to_bytes,
)
from ._backend import Backend, OpenWatch
from ._lease import Lease
from ._lock import Election, Lock
from ._watch import WatchStream

_FIRST_KEY: Final = b"\0"
_FIRST_PAGE: Final = 32
"""The number of keys in the first page of a scan, while the size of the values is not known."""
_SHORTEST_PROGRESS: Final = 0.1


class KeyValueClient(ABC):
    """The key-value store for Python programs: the base class of :class:`ConsensusClient` and :class:`LocalClient`.

    Keys, values and names are ``bytes``, or ``str``, which is encoded in UTF-8. Results always have ``bytes``.

    A method that returns a Deferred reports its errors through it, within its ``timeout`` in seconds. A write is
    applied at most once; if the client cannot determine whether it was applied, it fails with
    :exc:`~zlayer_consensus.errors.OutcomeUnknown`. Cancelling a Deferred stops waiting, but a write may still be
    applied. What the store refuses fails with :exc:`~zlayer_consensus.errors.RequestRefused`.

    :param clock: for all timeouts, pauses and leases. If it is a reactor, the time is read from a monotonic clock.
    :param timeout: the default timeout of each call.
    """

    def __init__(self, clock: IReactorTime, timeout: float = 10.0) -> None:
        self.clock = monotonic(clock)
        self._backend = Backend(self.clock, timeout, self._execute, self._range, self._open_watch)

    # The primitives. They get valid requests, and may raise a refusal as DomainError or as RequestRefused.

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

    def get(
        self, key: bytes | str, *, revision: int = 0, stale: bool = False, timeout: float | None = None
    ) -> Deferred[KeyValue | None]:
        """Read a key.

        :param revision: read the key as of this revision; 0 for the newest.
        :param stale: read a member's local state, which may be out of date but needs no leader. Otherwise the read
            reflects every write that was acknowledged before it.
        :return: None if there is no such key.
        """
        reading = Deferred.fromCoroutine(self._backend.read(Range(key, revision=revision), stale, timeout))
        return reading.addCallback(lambda result: result.kvs[0] if result.kvs else None)

    def put(
        self, key: bytes | str, value: bytes | str, *, lease: int = 0, timeout: float | None = None
    ) -> Deferred[PutResult]:
        """Set a key.

        :param lease: the :attr:`~Lease.id` of a lease with which the key is deleted. With 0, the key has none.
        """
        return self.execute(Put(key, value, lease), timeout=timeout)

    def delete(self, key: bytes | str, *, timeout: float | None = None) -> Deferred[DeleteResult]:
        """Delete a key."""
        return self.execute(Delete(key), timeout=timeout)

    def delete_prefix(self, prefix: bytes | str, *, timeout: float | None = None) -> Deferred[DeleteResult]:
        """Delete all keys that start with a prefix. An empty prefix deletes every key.

        Up to 10,000 keys are deleted atomically. More are deleted in parts, in the order of the keys, which also needs
        the right to read them. The timeout then applies to each part, and after an error some parts may be deleted.

        :return: the number of all deleted keys, and the revision after the last part.
        """

        async def run() -> DeleteResult:
            rest = _range_of(prefix)
            start, end, deleted = rest.key, rest.range_end, 0
            stop = end
            while True:
                try:
                    result = await self.execute(Delete(start, stop), timeout=timeout)
                except RequestRefused as error:
                    if error.reason != "too_many_keys":
                        raise
                else:
                    deleted += result.deleted
                    if stop == end:
                        return DeleteResult(result.revision, deleted)
                    start = stop
                page = await self._backend.read(Range(start, end, MAX_RANGE_KEYS, keys_only=True), timeout=timeout)
                stop = page.kvs[-1].key + b"\0" if page.more else end

        return Deferred.fromCoroutine(run())

    def range(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str = b"",
        end: bytes | str = b"",
        limit: int = 0,
        revision: int = 0,
        keys_only: bool = False,
        stale: bool = False,
        timeout: float | None = None,
    ) -> Deferred[RangeResult]:
        """Read any number of keys at one revision, in byte order. :meth:`scan` needs less memory for many.

        :param prefix: only keys that start with this prefix.
        :param start, end: only keys from ``start`` up to, but not including, ``end``.
        :param limit: the maximum number of keys; 0 for all.
        :param keys_only: leave out the values.
        :param revision, stale: as for :meth:`get`.
        """

        async def run() -> RangeResult:
            request = attrs.evolve(_range_of(prefix, start, end), limit=limit, revision=revision, keys_only=keys_only)
            return await self._backend.read(request, stale, timeout)

        return Deferred.fromCoroutine(run())

    async def scan(
        self,
        prefix: bytes | str = b"",
        *,
        start: bytes | str = b"",
        end: bytes | str = b"",
        revision: int = 0,
        stale: bool = False,
    ) -> AsyncIterator[KeyValue]:
        """Iterate over a range as of one revision, and read it in pages. The parameters are those of :meth:`range`."""
        limit = _FIRST_PAGE
        while True:
            page = await self.range(prefix, start=start, end=end, limit=limit, revision=revision, stale=stale)
            for each in page.kvs:
                yield each
            if not page.more:
                return
            start, revision = page.kvs[-1].key + b"\0", revision or page.revision
            size = sum(len(each.key) + len(each.value) for each in page.kvs)
            limit = max(1, min(MAX_RANGE_KEYS, limit * MAX_RESULT_BYTES // size))

    def txn(
        self,
        compare: Sequence[Compare] = (),
        success: Sequence[Operation] = (),
        failure: Sequence[Operation] = (),
        *,
        timeout: float | None = None,
    ) -> Deferred[TxnResult]:
        """Atomically execute the operations of ``success`` in order if all comparisons hold, else of ``failure``."""
        return self.execute(Txn(compare, success, failure), timeout=timeout)

    def compact(self, revision: int, *, timeout: float | None = None) -> Deferred[int]:
        """Remove the history before a revision; return the oldest revision that can still be read."""
        return self.execute(Compact(revision), timeout=timeout).addCallback(lambda result: result.compacted)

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

    def execute(self, command: Command, *, timeout: float | None = None) -> Deferred[Any]:
        """Execute any request of :mod:`zlayer_consensus.kv`, with all its options, and return its result."""
        if isinstance(command, Range):
            return Deferred.fromCoroutine(self._backend.read(command, timeout=timeout))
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
        keys = _range_of(key) if prefix else Range(key)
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
        :param ttl: as for :meth:`lease`. The lock is lost if the cluster is not available for about half as long.
        :param timeout: the seconds to wait for the lock; None for no limit. With 0, it is only taken if it is free.
        :param value: the value of this contender's key, which can tell others who it is.
        :raises ValueError: if the name is empty, or ``ttl`` or ``timeout`` is invalid.
        """
        return Lock(self._backend, to_bytes(name), to_bytes(value), ttl, timeout)

    def election(self, name: bytes | str, *, ttl: int = 10) -> Election:
        """Return an election, in which to take part or which to observe. The parameters are those of :meth:`lock`."""
        return Election(self._backend, to_bytes(name), ttl)


def _range_of(prefix: bytes | str, start: bytes | str = b"", end: bytes | str = b"") -> Range:
    """Return the keys that have a prefix, and are between two optional bounds."""
    prefix, start, end = to_bytes(prefix), to_bytes(start), to_bytes(end)
    if not all(isinstance(each, bytes) for each in (prefix, start, end)):
        raise TypeError("the key must be bytes or str")
    first, bound = max(prefix, start, _FIRST_KEY), prefix_end(prefix)
    if end == TO_THE_END:  # as a bound given here, it is before every key
        return Range(first + b"\0", first + b"\0")
    return Range(first, end if end and (bound == TO_THE_END or end < bound) else bound)
