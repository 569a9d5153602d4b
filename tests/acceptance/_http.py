"""
A minimal HTTP/1.1 client with persistent connections, cheap enough that the nodes are the bottleneck.

It never retries, so that the caller knows exactly how often each request was sent.
"""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any, NamedTuple

from twisted.internet.defer import CancelledError, Deferred, DeferredList, TimeoutError
from twisted.internet.endpoints import TCP4ClientEndpoint
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.python.failure import Failure

from tests.kits.real_nodes.local_cluster import LocalCluster

__all__ = ["HttpClient", "NoResponse", "Request", "Response"]


class NoResponse(Exception):
    """No response arrived. The request may or may not have been executed."""


class Request(NamedTuple):
    """What a client sends."""

    method: str
    path: str
    body: bytes | None = None
    headers: Mapping[str, str] = {}

    def with_headers(self, headers: Mapping[str, str]) -> Request:
        """Return the request with further headers."""
        return self._replace(headers={**self.headers, **headers})


class Response(NamedTuple):
    """A response; header names in lower case."""

    code: int
    headers: dict[str, str]
    body: bytes

    @property
    def value(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body)

    @property
    def error(self) -> str:
        """The stable code of an error."""
        return str(self.value["code"]) if self.body else ""


class _Connection(Protocol):
    """One request at a time."""

    transport: Any

    def __init__(self) -> None:
        self._buffer = b""
        self._waiting: Deferred[Response] | None = None
        self.usable = True
        self.closed: Deferred[None] = Deferred()

    def send(self, request: bytes) -> Deferred[Response]:
        """Send a request. Cancelling the Deferred aborts the connection."""
        waiting = self._waiting = Deferred(lambda _: self.abort())
        self.transport.write(request)
        return waiting

    def abort(self) -> None:
        """Abort the connection."""
        self.usable = False
        self.transport.abortConnection()

    def dataReceived(self, data: bytes) -> None:
        """Collect a response."""
        self._buffer += data
        head, found, body = self._buffer.partition(b"\r\n\r\n")
        if not found:
            return
        first, *lines = head.decode("latin-1").split("\r\n")
        headers = {name.strip().lower(): value.strip() for name, _, value in (line.partition(":") for line in lines)}
        if len(body) < int(headers["content-length"]):
            return
        self._buffer = b""
        if headers.get("connection", "").lower() == "close":
            self.usable = False
            self.transport.loseConnection()
        waiting, self._waiting = self._waiting, None
        assert waiting is not None, "a response without a request"
        waiting.callback(Response(int(first.split()[1]), headers, body))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail the pending request."""
        self.usable = False
        waiting, self._waiting = self._waiting, None
        if waiting is not None and not waiting.called:
            waiting.errback(NoResponse(f"connection lost: {reason.getErrorMessage()}"))
        self.closed.callback(None)


class HttpClient:
    """Sends requests to the nodes of a cluster, and reuses connections.

    :param cluster: provides the nodes' client addresses.
    :param reactor: for connections and timeouts.
    """

    def __init__(self, cluster: LocalCluster, reactor: Any) -> None:
        self._cluster = cluster
        self._reactor = reactor
        self._idle: dict[int, list[_Connection]] = {}
        self._open: set[_Connection] = set()

    async def call(
        self,
        node_id: int,
        method: str,
        path: str,
        body: bytes | None = None,
        headers: Mapping[str, str] | None = None,
        timeout: float = 10.0,
    ) -> Response:
        """Send a request once, and return the response, whatever its status.

        :raises NoResponse: if no response arrives in time.
        """
        address = self._cluster.nodes[node_id].client_address
        lines = [f"{method} {path} HTTP/1.1", f"Host: {address}"]
        headers = {**self._cluster.credentials(), **(headers or {})}
        lines += [f"{name}: {value}" for name, value in headers.items()]
        if body is not None or method in ("PUT", "POST"):
            lines.append(f"Content-Length: {len(body or b'')}")
        request = "\r\n".join([*lines, "", ""]).encode("latin-1") + (body or b"")
        connection = self._take(node_id) or await self._connect(address, min(timeout, 10.0))
        try:
            response = await connection.send(request).addTimeout(timeout, self._reactor)
        except TimeoutError:
            raise NoResponse(f"no response within {timeout:g} s") from None
        if connection.usable:
            self._idle.setdefault(node_id, []).append(connection)
        return response

    async def send(self, node_id: int, request: Request, timeout: float = 10.0) -> Response:
        """Like :meth:`call`, for a request that is prepared."""
        return await self.call(node_id, *request, timeout=timeout)

    async def post(self, node_id: int, path: str, value: Any, timeout: float = 10.0, **headers: str) -> Response:
        """Send JSON."""
        named = {"Content-Type": "application/json", "X-ZLayer-Errors": "native", **headers}
        return await self.call(node_id, "POST", path, json.dumps(value).encode(), named, timeout)

    def _take(self, node_id: int) -> _Connection | None:
        idle = self._idle.get(node_id, [])
        while idle:
            connection = idle.pop()
            if connection.usable:
                return connection
        return None

    async def _connect(self, address: str, timeout: float) -> _Connection:
        host, _, port = address.partition(":")
        endpoint = TCP4ClientEndpoint(self._reactor, host, int(port), timeout=timeout)
        try:
            made: Any = await endpoint.connect(Factory.forProtocol(_Connection))
        except CancelledError:
            raise
        except Exception as error:
            raise NoResponse(f"no connection: {type(error).__name__}") from error
        connection: _Connection = made
        self._open.add(connection)
        _ = connection.closed.addCallback(lambda _: self._open.discard(connection))
        return connection

    def close(self) -> Deferred[Any]:
        """Close every connection. The Deferred fires when all are closed."""
        closed = [connection.closed for connection in self._open]
        for connection in list(self._open):
            connection.abort()
        return DeferredList(closed)
