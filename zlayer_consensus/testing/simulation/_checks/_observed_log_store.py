"""A wrapper around the real log store that reports to the checker."""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from twisted.internet.defer import Deferred
from zope.interface import implementer

from ....raft import Entry, LogId, LogWrite, RecoveredState, RunId
from ....storage import DiskSpace, FileLogStore, Identity, ILogStore
from ._checker import Checker


@implementer(ILogStore)
class ObservedLogStore:
    """Reports every read to the checker, and every write when it is submitted and when it is acknowledged."""

    def __init__(self, inner: FileLogStore, checker: Checker, node_id: int) -> None:
        self.location = inner.location
        self._inner = inner
        self._checker = checker
        self._node_id = node_id

    @property
    def identity(self) -> Identity:
        """See :class:`~zlayer_consensus.storage.ILogStore`."""
        return self._inner.identity

    @identity.setter
    def identity(self, value: Identity) -> None:
        self._inner.identity = value

    @property
    def run_id(self) -> RunId:
        """See :class:`~zlayer_consensus.storage.ILogStore`."""
        return self._inner.run_id

    @property
    def known_run_ids(self) -> Mapping[bytes, RunId]:
        """See :class:`~zlayer_consensus.storage.ILogStore`."""
        return self._inner.known_run_ids

    def open(self) -> Deferred[RecoveredState]:
        """See :meth:`~zlayer_consensus.storage.ILogStore.open`."""

        def opened(start: RecoveredState) -> RecoveredState:
            self._checker.opened(self._node_id, start)
            return start

        return self._inner.open().addCallback(opened)

    def adopt(self, identity: Identity) -> Deferred[None]:
        """See :meth:`~zlayer_consensus.storage.ILogStore.adopt`."""
        return self._inner.adopt(identity)

    def save_run_ids(self, known_run_ids: Mapping[bytes, RunId]) -> Deferred[None]:
        """See :meth:`~zlayer_consensus.storage.ILogStore.save_run_ids`."""
        return self._inner.save_run_ids(known_run_ids)

    def write(self, write: LogWrite) -> Deferred[None]:
        """See :meth:`~zlayer_consensus.storage.ILogStore.write`."""
        ticket = self._checker.written(self._node_id, write)

        def durable(result: Any) -> Any:
            self._checker.durable(self._node_id, ticket)
            return result

        return self._inner.write(write).addCallback(durable)

    def read(self, first: int, last: int, max_bytes: int) -> Deferred[list[Entry]]:
        """See :meth:`~zlayer_consensus.storage.ILogStore.read`."""

        def read(entries: list[Entry]) -> list[Entry]:
            self._checker.read(self._node_id, first, entries)
            return entries

        return self._inner.read(first, last, max_bytes).addCallback(read)

    def purge(self, upto: LogId) -> Deferred[None]:
        """See :meth:`~zlayer_consensus.storage.ILogStore.purge`."""
        self._checker.purged(self._node_id, upto)
        return self._inner.purge(upto)

    @property
    def full(self) -> bool:
        """See :class:`~zlayer_consensus.storage.ILogStore`."""
        return self._inner.full

    @property
    def needs_purge(self) -> bool:
        """See :class:`~zlayer_consensus.storage.ILogStore`."""
        return self._inner.needs_purge

    def space(self, keep: int) -> Deferred[DiskSpace]:
        """See :meth:`~zlayer_consensus.storage.ILogStore.space`."""
        return self._inner.space(keep)

    def close(self) -> Deferred[None]:
        """See :meth:`~zlayer_consensus.storage.ILogStore.close`."""
        return self._inner.close()
