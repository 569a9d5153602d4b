"""The client that talks to nodes over HTTP."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable
from typing import Any, Final, Self, cast

import attrs
from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime
from twisted.web.iweb import IAgent

from ...client import (
    JSON,
    SILENCE_TIMEOUT,
    Calls,
    ClusterClient,
    Request,
    Retry,
)
from ...tls import ClientTls
from .._commands import APPLICATION_NAME, encode, encode_query, load_result
from .._model import Command, KeepAlive, Range, RangeResult, Result, TimeToLive, Watch
from ._backend import OpenWatch
from ._base import KeyValueClient
from ._stream import HttpWatch, watch_request_of

_V3: Final = {**JSON, "X-ZLayer-Errors": "native"}
_LOCK_WATCHES: Final = 64
"""For how many locks the client opens a watch. It polls the others."""


class ConsensusClient(KeyValueClient, ClusterClient):
    """A :class:`KeyValueClient` that uses a cluster over HTTP, and can also administer it.

    It has the behaviour, the methods and the parameters of a :class:`~zlayer_consensus.client.ClusterClient`.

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
        KeyValueClient.__init__(self, self.clock, timeout)
        self._backend.max_watches, self._backend.max_lock_watches = max_watches, _LOCK_WATCHES
        self._backend.check_thread = self._thread.check
        self._calls = Calls(self._members, self.clock, APPLICATION_NAME)

    def at(self, address: str) -> Self:
        """See :meth:`ClusterClient.at <zlayer_consensus.client.ClusterClient.at>`."""
        client = super().at(address)
        client._backend = self._backend.with_primitives(client._execute, client._range, client._open_watch)
        client._calls = Calls(client._members, self.clock, APPLICATION_NAME)
        return client

    async def _execute(self, command: Command, timeout: float, silence: float | None) -> Result:
        if isinstance(command, KeepAlive | TimeToLive):
            return load_result((await self._calls.propose_repeatable(encode(command), timeout, silence)).body)
        return load_result((await self._calls.propose(encode(command), timeout)).body)

    async def _range(self, request: Range, stale: bool, timeout: float) -> RangeResult:
        response = await self._calls.query(encode_query(request), timeout, not stale)
        results = [cast("RangeResult", load_result(each)) for each in (*response.parts, response.body)]
        if not response.parts:
            return results[0]
        return attrs.evolve(results[-1], kvs=tuple(kv for each in results for kv in each.kvs))

    async def _open_watch(self, request: Watch, timeout: float) -> OpenWatch:
        def receiver(url: str) -> HttpWatch:
            silence = request.progress_seconds + SILENCE_TIMEOUT
            return HttpWatch(self.clock, url, silence, lambda: self._members.avoid(url))

        body = json.dumps(watch_request_of(request)).encode()
        opening = Request("POST", "/v3/watch", body, _V3, waits=True, stream=receiver)
        watch = (await self._members.send(opening, timeout, Retry.ALWAYS)).protocol
        assert isinstance(watch, HttpWatch)
        return watch

    async def _disconnect(self) -> None:
        await self._caller.close()

    def leases(self, *, timeout: float | None = None) -> Deferred[list[int]]:
        """Return the ids of all leases, in ascending order. The read is linearizable."""
        sending = self._send(Request("POST", "/v3/lease/leases", b"{}", _V3, waits=True), timeout, Retry.ALWAYS)
        return sending.addCallback(lambda response: sorted(int(each["ID"]) for each in response.json.get("leases", ())))
