"""Sends single requests to nodes. Whether to send another one is decided elsewhere."""

from __future__ import annotations

import math
from collections.abc import Callable, Mapping
from typing import Any, Final, TypeVar
from urllib.parse import urlsplit

import attrs
from treq.client import HTTPClient
from twisted.internet.defer import CancelledError, Deferred, fail
from twisted.internet.error import ConnectingCancelledError
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import Protocol, connectionDone
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.web.client import Agent, ResponseDone
from twisted.web.http_headers import Headers
from twisted.web.iweb import IAgent, IResponse

from ..errors import ClientClosed, PeerUnreachable
from ..tls import ClientTls, refuses_certificate
from ..web import (
    NO_COOKIES,
    BytesProducer,
    Endpoints,
    ReadyUrl,
    cause_of,
    make_client,
    make_pool,
    reason_of,
)
from ._responses import Answer

__all__ = ["BrokenOff", "Caller", "Request", "reply_margin"]

_T = TypeVar("_T")
_CONNECT_TIMEOUT: Final = 5.0
_IDLE_CONNECTIONS: Final = 64
_IDLE_TIMEOUT: Final = 50.0
"""Seconds; nodes close idle connections after 75, and a request that crosses this would have an unknown outcome."""
_LONGEST_WAIT: Final = 300.0
"""The largest ``timeout`` that nodes accept, in seconds."""


def reply_margin(timeout: float) -> float:
    """Return the seconds of a timeout that are left for the response when a node stops waiting."""
    return min(0.3, timeout / 5)


@attrs.frozen
class Request:
    """A request, whichever member gets it.

    :param target: path and query, ready for the wire.
    :param waits: whether the node may wait for the cluster before it responds, and so takes a ``timeout``.
    :param is_long: whether a node that works may be silent for minutes before it responds.
    """

    method: str
    target: str
    body: bytes | None = None
    headers: Mapping[str, str] = attrs.field(factory=dict)
    waits: bool = False
    is_long: bool = False

    def limited(self, seconds: float) -> Request:
        """Return the request with a timeout that makes the node respond within ``seconds``."""
        if not self.waits:
            return self
        timeout = min(max(seconds - reply_margin(seconds), 0.001), _LONGEST_WAIT)
        return attrs.evolve(self, target=f"{self.target}{'&' if '?' in self.target else '?'}timeout={timeout:.3f}")


class BrokenOff(PeerUnreachable):
    """An answer ended too early, after a part of it had been passed on."""


class Caller:
    """Keeps the connections to nodes, and says in each request who sends it, and to which cluster.

    :param clock: for the timeouts.
    :param token: the client's token; empty if it has none.
    :param cluster_id: empty if it is not known yet.
    :param agent: sends the requests, instead of one with connections of its own.
    """

    def __init__(
        self,
        reactor: Any,
        clock: IReactorTime,
        tls: ClientTls | None,
        token: str,
        cluster_id: str,
        agent: IAgent | None,
    ) -> None:
        self.cluster_id = cluster_id
        self.closed = False
        self._reactor = reactor
        self._clock = clock
        self._headers = {"Authorization": f"Bearer {token}"} if token else {}
        # A call tries one member after the other, and has no time for a dead connection to each.
        self._endpoints = Endpoints(reactor, _CONNECT_TIMEOUT, tls, together=True)
        self._pool = make_pool(reactor, _IDLE_CONNECTIONS, _IDLE_TIMEOUT)
        self._agent = agent
        self._clients: dict[str, HTTPClient] = {}
        """By host: with TLS, each has to show its own certificate."""
        self._pending: dict[Deferred[Any], Callable[[], object]] = {}
        """The requests and pauses in progress, and what ends each of them."""

    def call(
        self,
        url: str,
        request: Request,
        silence: float,
        timeout: float = math.inf,
        take: Callable[[bytes], object] | None = None,
    ) -> Deferred[Answer]:
        """Send a request, and return the response.

        :param url: the node's, without a slash at the end.
        :param silence: seconds for which neither the request nor the response may stand still.
        :param timeout: seconds for everything.
        :param take: called with the chunks of a successful response's body, which is then empty in the result.
        :raises PeerUnreachable: if there is no complete response in time, or the caller is closed. Its ``sent`` is
            false if the node has certainly not executed the request. It is :exc:`BrokenOff` if ``take`` was called.
        """
        if self.closed:
            return fail(PeerUnreachable(url, str(ClientClosed()), sent=False))
        headers = {**self._headers, **request.headers}
        if self.cluster_id:
            headers["X-ZLayer-Cluster"] = self.cluster_id
        sending = _Sending(self._clock, url, request, silence, timeout, take)
        response = sending.begin(self._client(url), headers, self._reactor)
        return self._until_closed(response, lambda: sending.abandon(str(ClientClosed())))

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


class _Sending:
    """One request, until the last byte of the answer."""

    def __init__(
        self,
        clock: IReactorTime,
        url: str,
        request: Request,
        silence: float,
        timeout: float,
        take: Callable[[bytes], object] | None,
    ) -> None:
        self._clock = clock
        self._url = url
        self._request = request
        self._silence = silence
        self._timeout = timeout
        self._deadline = clock.seconds() + timeout
        self._take = take
        self._body = None if request.method == "GET" else BytesProducer(request.body or b"", self._uploaded)
        self._timer = clock.callLater(min(silence, timeout), self._late)
        self._asked: Deferred[Any] | None = None
        self._abandoned = ""
        """Why this side has ended the request."""
        self._has_progressed = self._has_passed_on = False

    def begin(self, http: HTTPClient, headers: Mapping[str, str], reactor: Any) -> Deferred[Answer]:
        """Send the request."""
        self._asked = http.request(
            self._request.method,
            ReadyUrl(self._url + self._request.target),
            headers=Headers({name: [value] for name, value in headers.items()}),
            data=self._body,
            cookies=NO_COOKIES,
            allow_redirects=False,
            unbuffered=True,
            reactor=reactor,
        )
        return self._asked.addCallback(self._read).addErrback(self._failed).addBoth(self._ended)

    def abandon(self, reason: str) -> None:
        """Fail the request, and close its connection."""
        assert self._asked is not None
        self._abandoned = reason
        self._asked.cancel()

    def _read(self, response: IResponse) -> Deferred[Answer]:
        parts: list[bytes] = []

        def received(data: bytes) -> None:
            if self._take is not None and response.code == 200:
                self._has_passed_on = True
                self._take(data)
            else:
                parts.append(data)
            self._progressed()

        self._progressed()
        reader = _Reader(received)
        response.deliverBody(reader)
        return reader.done.addCallback(lambda _: Answer(response.code, response.headers, b"".join(parts)))

    def _uploaded(self, size: int) -> None:
        if size:  # a connection alone is no sign that the node works
            self._progressed()

    def _progressed(self) -> None:
        self._has_progressed = True
        if self._timer.active():
            self._timer.reset(max(0.0, min(self._silence, self._deadline - self._clock.seconds())))

    def _late(self) -> None:
        if self._has_progressed and self._clock.seconds() >= self._deadline:
            self.abandon(f"the transfer was not complete within {round(self._timeout, 1):g} s")
        else:
            self.abandon(f"no answer within {round(min(self._silence, self._timeout), 1):g} s")

    def _failed(self, failure: Failure) -> Failure:
        cause = cause_of(failure)
        if isinstance(cause, _TakingFailed):
            return Failure(cause.error)
        if not self._abandoned and isinstance(cause, CancelledError | ConnectingCancelledError):
            return Failure(CancelledError())
        sent = self._body is None or self._body.is_written
        kind = BrokenOff if self._has_passed_on else PeerUnreachable
        reason = self._abandoned or reason_of(failure)
        return Failure(kind(self._url, reason, sent and not refuses_certificate(cause)))

    def _ended(self, result: Any) -> Any:
        if self._timer.active():
            self._timer.cancel()
        return result


class _TakingFailed(Exception):
    def __init__(self, error: Exception) -> None:
        super().__init__()
        self.error = error


class _Reader(Protocol):
    """Reads the body of an answer. ``done`` fires at its end; cancelling it closes the connection."""

    def __init__(self, take: Callable[[bytes], object]) -> None:
        self.done: Deferred[None] = Deferred(lambda _: self._close())
        self._take = take

    def dataReceived(self, data: bytes) -> None:
        """Take a piece."""
        if self.done.called:
            return
        try:
            self._take(data)
        except Exception as error:
            self._close()
            self.done.errback(_TakingFailed(error))

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fire ``done``."""
        if not self.done.called:
            self.done.callback(None) if reason.check(ResponseDone) else self.done.errback(reason)

    def _close(self) -> None:
        if self.transport is not None:
            self.transport.loseConnection()
