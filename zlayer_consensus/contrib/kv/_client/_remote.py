"""The client that talks to nodes over HTTP."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import TYPE_CHECKING, Any, Final, Self

from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IAgent

from ...._calls.retries import SILENCE_TIMEOUT
from ...._util.functions import with_fields_of
from ....client import ClusterClient, Request, Retry, deferred_method
from .._model import Command, Range, RangeResult, Result, Watch
from ._backend import OpenWatch
from ._base import BaseKeyValueClient
from ._keys import V3_HEADERS, RemoteKeys
from ._stream import HttpWatch, watch_of, watch_request_of

if TYPE_CHECKING:
    from ....tls import ClientTls

_LOCK_WATCHES: Final = 64
"""For how many locks the client opens a watch. It polls the others."""


@with_fields_of(ClusterClient)
class KeyValueClient(BaseKeyValueClient, ClusterClient):
    """A client of the key-value store for Twisted programs. It uses a cluster over HTTP, and can also administer it.

    Keys, values and names are ``bytes``, or ``str``, which is encoded in UTF-8. Results always have ``bytes``.

    A method that returns a Deferred reports its errors through it, within its ``timeout`` in seconds. A write is
    applied at most once; if the client cannot determine whether it was applied, it fails with
    :exc:`~zlayer_consensus.errors.OutcomeUnknown`. Cancelling a Deferred stops waiting, but a write may still be
    applied. What the store refuses fails with :exc:`~zlayer_consensus.errors.DomainError`, whose ``reason`` is one of
    the codes in :ref:`the store's reference <store-errors>`.

    It also has the behaviour, the methods and the parameters of a :class:`~zlayer_consensus.client.ClusterClient`.

    >>> from zlayer_consensus.contrib import kv
    >>> async def greet(client):
    ...     await client.put("greeting", "hello")
    ...     return (await client.get("greeting")).value
    >>> with Cluster(kv.APPLICATION) as cluster:
    ...     client = kv.LocalClient(cluster.node())  # in another process: kv.KeyValueClient(reactor, ["node1:8000"])
    ...     cluster.wait(greet(client))
    b'hello'

    :param addresses: ``host:port`` or the URL of one or more members; by default from the environment.
    :param timeout: the default timeout of each call, in seconds.
    :param max_watches: how many watches the program may have at a time. Each needs a connection.
    """

    def __init__(
        self,
        reactor: Any,
        addresses: Iterable[str] | None = None,
        *,
        discover: bool = True,
        cluster_id: str = "",
        clock: IReactorTime | None = None,
        tls: ClientTls | None = None,
        token: str | Callable[[], str] = "",
        timeout: float = 10.0,
        max_watches: int = 256,
        agent: IAgent | None = None,
    ) -> None:
        ClusterClient.__init__(
            self,
            reactor,
            addresses,
            discover=discover,
            cluster_id=cluster_id,
            tls=tls,
            token=token,
            clock=clock,
            timeout=timeout,
            agent=agent,
        )
        BaseKeyValueClient.__init__(self, self.clock, timeout)
        self._backend.max_watches = max_watches
        self._backend.max_lock_watches = _LOCK_WATCHES
        self._backend.check_thread = self._cluster.check
        self._keys = RemoteKeys(self._cluster)

    def at(self, address: str) -> Self:
        """Return a client that only asks the member at ``address``. It shares this one's connections."""
        client = super().at(address)
        client._backend = self._backend.with_primitives(client._execute, client._range, client._open_watch)
        client._keys = RemoteKeys(client._cluster)
        return client

    async def _execute(self, command: Command, timeout: float, silence: float | None) -> Result:
        return await self._keys.send_command(command, timeout, silence)

    async def _range(self, request: Range, stale: bool, timeout: float) -> RangeResult:
        return await self._keys.send_query(request, stale, timeout)

    async def _open_watch(self, request: Watch, timeout: float) -> OpenWatch:
        def receiver(url: str) -> HttpWatch:
            silence = request.progress_seconds + SILENCE_TIMEOUT
            return HttpWatch(self.clock, url, silence, lambda: self._cluster.connection.avoid(url))

        body = json.dumps(watch_request_of(request)).encode()
        opening = Request("POST", "/v3/watch", body, V3_HEADERS, waits=True, stream=receiver)
        return await self._cluster.connection.send(opening, timeout, Retry.ALWAYS, watch_of)

    async def _disconnect(self) -> None:
        await self._cluster.close()

    leases = deferred_method(RemoteKeys.leases, "_keys")
