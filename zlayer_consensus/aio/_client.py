"""The client of the store, for asyncio programs. Twisted is imported only for coordination."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, overload

from .. import kv
from .._bridge.process import this_process
from .._bridge.store import BaseClient
from ..kv import Keys, RemoteKeys
from ._cluster import ClusterMethods, async_call, async_generator

if TYPE_CHECKING:
    from ._coordination import Election, Lease, Lock, WatchStream


class Client(BaseClient, ClusterMethods):
    """A client of the key-value store for asyncio. Tasks and event loops can share it.

    The parameters are those of :class:`~zlayer_consensus.kv.ConsensusClient`, and the methods those of
    :class:`~zlayer_consensus.kv.KeyValueClient`. It connects at the first call. ``async with`` closes it.
    """

    get = async_call(Keys.get, "_calls")
    put = async_call(Keys.put, "_calls")
    delete = async_call(Keys.delete, "_calls")
    delete_prefix = async_call(Keys.delete_prefix, "_calls")
    range = async_call(Keys.range, "_calls")
    txn = async_call(Keys.txn, "_calls")
    compact = async_call(Keys.compact, "_calls")
    scan = async_generator(Keys.scan, "_calls")
    leases = async_call(RemoteKeys.leases, "_calls")

    @overload
    async def execute(self, command: kv.Put, *, timeout: float | None = None) -> kv.PutResult: ...
    @overload
    async def execute(self, command: kv.Delete | kv.Revoke, *, timeout: float | None = None) -> kv.DeleteResult: ...
    @overload
    async def execute(self, command: kv.Range, *, timeout: float | None = None) -> kv.RangeResult: ...
    @overload
    async def execute(self, command: kv.Txn, *, timeout: float | None = None) -> kv.TxnResult: ...
    @overload
    async def execute(self, command: kv.Compact, *, timeout: float | None = None) -> kv.CompactResult: ...
    @overload
    async def execute(self, command: kv.ResizeHistory, *, timeout: float | None = None) -> kv.HistoryResult: ...
    @overload
    async def execute(
        self, command: kv.Grant | kv.KeepAlive | kv.TimeToLive, *, timeout: float | None = None
    ) -> kv.LeaseResult: ...

    async def execute(self, command: kv.Command, *, timeout: float | None = None) -> Any:
        """Execute any request of :mod:`zlayer_consensus.kv`, with all its options, and return its result."""
        return await self._calls.execute(command, timeout)

    def watch(
        self,
        key: bytes | str,
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
        progress_seconds: float = 5.0,
    ) -> WatchStream:
        """Return a watch that has not started yet; see :meth:`zlayer_consensus.kv.KeyValueClient.watch`."""
        from ._coordination import WatchStream

        reactor, client = self._background()
        watch = client.watch(
            key, prefix=prefix, start_revision=start_revision, prev_kv=prev_kv, progress_seconds=progress_seconds
        )
        return WatchStream(reactor, watch)

    def lease(self, ttl: int = 10) -> Lease:
        """Return a lease that is not granted yet; see :meth:`zlayer_consensus.kv.KeyValueClient.lease`."""
        from ._coordination import Lease

        reactor, client = self._background()
        return Lease(reactor, client.lease(ttl))

    def lock(self, name: bytes | str, *, ttl: int = 10, timeout: float | None = None, value: bytes | str = b"") -> Lock:
        """Return a lock that is not acquired yet; see :meth:`zlayer_consensus.kv.KeyValueClient.lock`."""
        from ._coordination import Lock

        reactor, client = self._background()
        return Lock(reactor, client.lock(name, ttl=ttl, timeout=timeout, value=value))

    def election(self, name: bytes | str, *, ttl: int = 10) -> Election:
        """Return an election; see :meth:`zlayer_consensus.kv.KeyValueClient.election`."""
        from ._coordination import Election

        reactor, client = self._background()
        return Election(reactor, client.election(name, ttl=ttl))

    async def close(self) -> None:
        """End all calls, watches, leases and locks; see :meth:`zlayer_consensus.kv.KeyValueClient.close`."""
        await super().close()
        if this_process() in self._in_background:
            reactor, client = self._background()
            await reactor.acall(client.close)
