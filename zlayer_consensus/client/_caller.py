"""Sends single requests to nodes. Retries are decided in ``_members``."""

from __future__ import annotations

import math
import re
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar
from urllib.parse import urlsplit

import attrs
from treq.client import HTTPClient
from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.error import ConnectingCancelledError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.web.client import Agent, ResponseDone
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent, IResponse

from .._encoding.calls import CallKind
from .._http import NO_COOKIES, BytesProducer, Endpoints, ReadyUrl, cause_of, make_client, make_pool, reason_of
from ..errors import ClientClosed, PeerUnreachable
from ..tls import ClientTls, refuses_certificate
from ._responses import Response
from ._waiting import Slots

_T = TypeVar("_T")
_CONNECT_TIMEOUT: Final = 5.0
_REQUESTS: Final = 64
"""How many requests are in progress at a time, apart from keepalives and watches."""
_CALLS: Final = 256
"""How many calls these requests have together. Each takes a slot at the node."""
_KEEPALIVES: Final = 64
_SHORT_SILENCE: Final = 1.0
"""Keepalives that allow fewer seconds of silence have slots of their own. The others could occupy all slots at a silent
node for longer than a short lease lasts."""
_IDLE_CONNECTIONS: Final = 64
_IDLE_TIMEOUT: Final = 50.0
"""Seconds. Nodes close idle connections after 75, and a request that races with that would have an unknown outcome."""
_LONGEST_WAIT: Final = 300.0
"""The largest ``timeout`` that nodes accept, in seconds."""
JSON: Final = {"Content-Type": "application/json"}


def reply_margin(timeout: float) -> float:
    """Return the seconds of a timeout that are reserved for the response to arrive after the node stops waiting."""
    return min(0.3, timeout / 5)


def node_timeout(seconds: float) -> float:
    """Return the timeout that makes a node respond within ``seconds``."""
    return min(max(seconds - reply_margin(seconds), 0.001), _LONGEST_WAIT)


@attrs.frozen
class Request:
    """A request that can be sent to any member.

    :param target: path and query, already percent-encoded.
    :param waits: whether the node may wait for the cluster before it responds, and so takes a ``timeout``.
    :param is_long: whether a healthy node may be silent for minutes before it responds.
    :param silence: seconds of silence that end the first attempt, if the request is urgent, as a keepalive is.
    :param stream: for a response without an end: returns a protocol for its body, given the node's URL. The request is
        then complete with the head of a successful response.
    :param call: the kind, the session and the sequence, if this is one call for a batch. The body is then its data.
    """

    method: str
    target: str
    body: bytes | None = None
    headers: Mapping[str, str] = attrs.field(factory=dict)
    waits: bool = False
    is_long: bool = False
    silence: float | None = None
    stream: Callable[[str], Protocol] | None = None
    call: tuple[CallKind, int, int] | None = None

    def limited(self, seconds: float) -> Request:
        """Return the request with a timeout that makes the node respond within ``seconds``."""
        if not self.waits:
            return self
        timeout = node_timeout(seconds)
        return attrs.evolve(self, target=f"{self.target}{'&' if '?' in self.target else '?'}timeout={timeout:.3f}")


class ResponseTruncated(PeerUnreachable):
    """A response was truncated after part of its body had been passed to the consumer."""


class Caller:
    """Manages the connections to nodes, and adds the token and the cluster id to each request.

    :param clock: for the timeouts.
    :param token: the client's token, or a function that returns it; empty if it has none.
    :param cluster_id: empty if it is not known yet.
    :param agent: replaces the default agent and its connection pool.
    """

    def __init__(
        self,
        reactor: Any,
        clock: IReactorTime,
        tls: ClientTls | None,
        token: str | Callable[[], str],
        cluster_id: str,
        agent: IAgent | None,
    ) -> None:
        self.cluster_id = cluster_id
        self.closed = False
        self.request_slots, self._call_slots = Slots(_REQUESTS), Slots(_CALLS)
        self._short_lease_slots, self._long_lease_slots = Slots(_KEEPALIVES), Slots(_KEEPALIVES)
        self._reactor = reactor
        self._clock = clock
        self._token = token
        self._authorization()  # refuses an invalid token at once
        # A call tries the members in turn, and cannot afford to wait on a dead connection to each of them.
        self._endpoints = Endpoints(reactor, _CONNECT_TIMEOUT, tls, together=True)
        self._pool = make_pool(reactor, _IDLE_CONNECTIONS, _IDLE_TIMEOUT)
        self._agent = agent
        self._clients: dict[str, HTTPClient] = {}
        """Keyed by host, because with TLS each host must present its own certificate."""
        self._pending: dict[Deferred[Any], Callable[[], object]] = {}
        """The requests and pauses in progress, each with a function that ends it."""

    def slots_for(self, request: Request) -> Slots:
        """Return the slots of which a request needs one."""
        if not request.silence:
            return self.request_slots if request.call is None else self._call_slots
        return self._short_lease_slots if request.silence < _SHORT_SILENCE else self._long_lease_slots

    def call(
        self,
        url: str,
        request: Request,
        silence: float,
        timeout: float = math.inf,
        on_chunk: Callable[[bytes], object] | None = None,
    ) -> Deferred[Response]:
        """Send a request, and return the response.

        :param url: the node's base URL, without a trailing slash.
        :param silence: maximum seconds without progress in sending the request or receiving the response.
        :param timeout: maximum seconds for the whole call.
        :param on_chunk: called with the chunks of a successful response's body, which is then empty in the result.
        :raises PeerUnreachable: if there is no complete response in time, or the caller is closed. Its ``sent`` is
            false if the node has certainly not executed the request. It is :exc:`ResponseTruncated` if
            ``on_chunk`` was called.
        """
        if self.closed:
            return fail(PeerUnreachable(url, str(ClientClosed()), sent=False))
        headers = {**self._authorization(), **request.headers}
        if self.cluster_id:
            headers["X-ZLayer-Cluster"] = self.cluster_id
        exchange = _Exchange(self._clock, url, request, silence, timeout, on_chunk)
        response = exchange.start(self._client(url), headers, self._reactor)
        return self._until_closed(response, lambda: exchange.abandon(str(ClientClosed())))

    def _authorization(self) -> dict[str, str]:
        token = self._token() if callable(self._token) else self._token
        if not re.fullmatch("[!-~]*", token):
            raise ValueError("a token has only printable ASCII characters, and no spaces or line breaks")
        return {"Authorization": f"Bearer {token}"} if token else {}

    def pause(self, seconds: float) -> Deferred[None]:
        """Wait, but no longer than until :meth:`close`."""
        done: Deferred[None] = Deferred(lambda _: timer.cancel())
        timer = self._clock.callLater(seconds, done.callback, None)

        def end() -> None:
            timer.cancel()
            done.callback(None)

        return self._until_closed(done, end)

    def _until_closed(self, waiting: Deferred[_T], end: Callable[[], object]) -> Deferred[_T]:
        def ended(result: Any) -> Any:
            self._pending.pop(waiting, None)
            return result

        self._pending[waiting] = end
        return waiting.addBoth(ended)

    def _client(self, url: str) -> HTTPClient:
        host = urlsplit(url).hostname or ""
        if host not in self._clients:
            agent = self._agent or Agent.usingEndpointFactory(self._reactor, self._endpoints.towards(host), self._pool)
            self._clients[host] = make_client(agent)
        return self._clients[host]

    async def close(self) -> None:
        """End all requests and pauses at once, and close all connections."""
        self.closed = True
        while self._pending:
            _, end = self._pending.popitem()
            end()
        self._endpoints.abort()
        # Aborted connections are closed one turn of the reactor later.
        await deferLater(self._reactor, 0)
        await self._pool.closeCachedConnections()


class _Exchange:
    """One request, until the last byte of the response."""

    def __init__(
        self,
        clock: IReactorTime,
        url: str,
        request: Request,
        silence: float,
        timeout: float,
        on_chunk: Callable[[bytes], object] | None,
    ) -> None:
        self._clock = clock
        self._url = url
        self._request = request
        self._silence = silence
        self._timeout = timeout
        self._deadline = clock.seconds() + timeout
        self._on_chunk = on_chunk
        self._body = None if request.method == "GET" else BytesProducer(request.body or b"", self._uploaded)
        self._timer = clock.callLater(min(silence, timeout), self._timed_out)
        self._response: Deferred[Any] | None = None
        self._abandoned = ""
        """Why the client aborted the request, or empty."""
        self._has_progressed = self._has_delivered = False

    def start(self, http: HTTPClient, headers: Mapping[str, str], reactor: Any) -> Deferred[Response]:
        """Send the request."""
        self._response = http.request(
            self._request.method,
            ReadyUrl(self._url + self._request.target),
            headers=Headers({name: [value] for name, value in headers.items()}),
            data=self._body,
            cookies=NO_COOKIES,
            allow_redirects=False,
            unbuffered=True,
            reactor=reactor,
        )
        return self._response.addCallback(self._read).addErrback(self._failed).addBoth(self._ended)

    def abandon(self, reason: str) -> None:
        """Fail the request, and close its connection."""
        assert self._response is not None
        self._abandoned = reason
        self._response.cancel()

    def _read(self, response: IResponse) -> Deferred[Response]:
        if self._request.stream is not None and response.code == 200:
            protocol = self._request.stream(self._url)
            response.deliverBody(protocol)
            return succeed(Response(response.code, response.headers, b"", protocol))
        parts: list[bytes] = []

        def received(data: bytes) -> None:
            if self._on_chunk is not None and response.code == 200:
                self._has_delivered = True
                self._on_chunk(data)
            else:
                parts.append(data)
            self._progressed()

        self._progressed()
        reader = _Reader(received)
        response.deliverBody(reader)
        return reader.done.addCallback(lambda _: Response(response.code, response.headers, b"".join(parts)))

    def _uploaded(self, size: int) -> None:
        if size:  # an established connection does not prove that the node is healthy
            self._progressed()

    def _progressed(self) -> None:
        self._has_progressed = True
        if self._timer.active():
            self._timer.reset(max(0.0, min(self._silence, self._deadline - self._clock.seconds())))

    def _timed_out(self) -> None:
        if self._has_progressed and self._clock.seconds() >= self._deadline:
            self.abandon(f"the transfer was not complete within {round(self._timeout, 1):g} s")
        else:
            self.abandon(f"no response within {round(min(self._silence, self._timeout), 1):g} s")

    def _failed(self, failure: Failure) -> Failure:
        cause = cause_of(failure)
        if isinstance(cause, _ConsumerFailed):
            return Failure(cause.error)
        if not self._abandoned and isinstance(cause, CancelledError | ConnectingCancelledError):
            return Failure(CancelledError())
        sent = self._body is None or self._body.is_written
        kind = ResponseTruncated if self._has_delivered else PeerUnreachable
        reason = self._abandoned or reason_of(failure)
        return Failure(kind(self._url, reason, sent and not refuses_certificate(cause)))

    def _ended(self, result: Any) -> Any:
        if self._timer.active():
            self._timer.cancel()
        return result


class _ConsumerFailed(Exception):
    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


class _Reader(Protocol):
    """Reads the body of a response. ``done`` fires at its end; cancelling it closes the connection."""

    def __init__(self, on_chunk: Callable[[bytes], object]) -> None:
        self.done: Deferred[None] = Deferred(lambda _: self._close())
        self._on_chunk = on_chunk

    def dataReceived(self, data: bytes) -> None:
        """Pass a chunk to the consumer."""
        if self.done.called:
            return
        try:
            self._on_chunk(data)
        except Exception as error:
            self._close()
            self.done.errback(_ConsumerFailed(error))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fire ``done``."""
        if not self.done.called:
            self.done.callback(None) if reason.check(ResponseDone) else self.done.errback(reason)

    def _close(self) -> None:
        if self.transport is not None:
            self.transport.loseConnection()
