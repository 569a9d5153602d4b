"""The client of the store, for programs with ordinary, blocking calls. Twisted is imported only for coordination."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, Any, Self, overload

from ...._adapters.process import this_process
from ....blocking._cluster import ClusterMethods, blocking_call
from ....client import run_blocking
from ... import kv
from .. import Keys, RemoteKeys
from .._adapters.iterators import blocking_generator
from .._adapters.store import BaseClient, BaseLocalClient

if TYPE_CHECKING:
    from ...._adapters.reactor import PrivateReactor
    from ._coordination import Election, Lease, Lock, WatchStream


class _Methods:
    """The calls for keys and for coordination, however the cluster is reached."""

    if TYPE_CHECKING:

        @property
        def _calls(self) -> Keys: ...
        def _background(self) -> tuple[PrivateReactor, kv.BaseKeyValueClient]: ...

    get = blocking_call(Keys.get, "_calls")
    put = blocking_call(Keys.put, "_calls")
    delete = blocking_call(Keys.delete, "_calls")
    delete_prefix = blocking_call(Keys.delete_prefix, "_calls")
    range = blocking_call(Keys.range, "_calls")
    txn = blocking_call(Keys.txn, "_calls")
    compact = blocking_call(Keys.compact, "_calls")
    scan = blocking_generator(Keys.scan, "_calls")

    @overload
    def execute(self, command: kv.Put, *, timeout: float | None = None) -> kv.PutResult: ...
    @overload
    def execute(self, command: kv.Delete | kv.Revoke, *, timeout: float | None = None) -> kv.DeleteResult: ...
    @overload
    def execute(self, command: kv.Range, *, timeout: float | None = None) -> kv.RangeResult: ...
    @overload
    def execute(self, command: kv.Txn, *, timeout: float | None = None) -> kv.TxnResult: ...
    @overload
    def execute(self, command: kv.Compact, *, timeout: float | None = None) -> kv.CompactResult: ...
    @overload
    def execute(self, command: kv.ResizeHistory, *, timeout: float | None = None) -> kv.HistoryResult: ...
    @overload
    def execute(
        self, command: kv.Grant | kv.KeepAlive | kv.TimeToLive, *, timeout: float | None = None
    ) -> kv.LeaseResult: ...

    def execute(self, command: kv.Command, *, timeout: float | None = None) -> Any:
        """Execute ``command``, a request such as ``kv.Put`` with all its options, and return its result.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises DomainError: if the store refuses it.
        """
        return run_blocking(self._calls.execute(command, timeout))

    def watch(
        self,
        key: bytes | str,
        *,
        prefix: bool = False,
        start_revision: int = 0,
        prev_kv: bool = False,
        progress_seconds: float = 5.0,
    ) -> WatchStream:
        """Return a watch of ``key``, or with ``prefix`` of all keys that start with it. It has not started yet.

        :param start_revision: the first revision to report; 0 for the changes after the watch has started.
        :param prev_kv: whether each event also has the key as it was before.
        :param progress_seconds: after so long without an event, the node has to confirm that it is up to date.
        """
        from ._coordination import WatchStream

        reactor, client = self._background()
        watch = client.watch(
            key, prefix=prefix, start_revision=start_revision, prev_kv=prev_kv, progress_seconds=progress_seconds
        )
        return WatchStream(reactor, watch)

    def lease(self, ttl: int = 10) -> Lease:
        """Return a lease that is not granted yet. It outlasts a holder that has crashed by ``ttl`` seconds.

        :raises ValueError: if ``ttl`` is not a whole number of at least 2.
        """
        from ._coordination import Lease

        reactor, client = self._background()
        return Lease(reactor, client.lease(ttl))

    def lock(self, name: bytes | str, *, ttl: int = 10, timeout: float | None = None, value: bytes | str = b"") -> Lock:
        """Return the lock with this ``name``. It is not acquired yet.

        :param ttl: the seconds for which it outlasts a holder that has crashed.
        :param timeout: the seconds to wait for the lock; None for no limit. With 0, it is only taken if it is free.
        :param value: the value of this contender's key, which can tell others who it is.
        :raises ValueError: if the name is empty, or ``ttl`` or ``timeout`` is invalid.
        """
        from ._coordination import Lock

        reactor, client = self._background()
        return Lock(reactor, client.lock(name, ttl=ttl, timeout=timeout, value=value))

    def election(self, name: bytes | str, *, ttl: int = 10) -> Election:
        """Return the election with this ``name``. A leader that has crashed is replaced after ``ttl`` seconds."""
        from ._coordination import Election

        reactor, client = self._background()
        return Election(reactor, client.election(name, ttl=ttl))


class KeyValueClient(BaseClient, ClusterMethods, _Methods):
    """A client of the key-value store whose methods block. Threads can share it.

    The parameters and the methods are those of :class:`zlayer_consensus.contrib.kv.KeyValueClient`. It connects at the
    first call. ``with`` closes it.
    """

    leases = blocking_call(RemoteKeys.leases, "_calls")

    def close(self) -> None:
        """End all calls, watches, leases and locks. Leases and locks that are held run out; they are not revoked."""
        super().close()
        if this_process() in self._in_background:
            reactor, client = self._background()
            reactor.call(client.close)


class LocalClient(BaseLocalClient, _Methods):
    """The calls of a :class:`KeyValueClient` for keys, watches, leases and locks, at a node in this process.

    See :class:`zlayer_consensus.contrib.kv.LocalClient`. ``with`` closes it, and so does the end of the node.

    :param node: a :class:`Node` that runs the key-value store, and has been started.
    :param timeout: the default timeout of each call, in seconds.
    :raises TypeError: if the node runs another application.
    """

    async def _in_reactor(self, function: Callable[[], Any]) -> Any:
        return self._reactor.call(function)

    def leases(self, *, timeout: float | None = None) -> list[int]:
        """Return the ids of the leases that this client may see, in ascending order. The read is linearizable.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises NotLeader, DeadlineExceeded: if there was no leader, or no result, in time.
        """
        return self._reactor.call(lambda: self._client.leases(timeout=timeout))

    def close(self) -> None:
        """End all calls, watches, leases and locks. Leases and locks that are held run out; they are not revoked."""
        self._reactor.call(self._client.close)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_error: object) -> None:
        if not self._reactor.is_inherited:  # a forked child may leave the block with sys.exit
            self.close()
