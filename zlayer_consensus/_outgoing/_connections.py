"""Connections to nodes: endpoints, and pools that keep connections alive."""

from __future__ import annotations

import os
from collections.abc import Hashable
from copy import copy
from typing import TYPE_CHECKING, Any, cast
from weakref import WeakSet

from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.endpoints import TCP4ClientEndpoint, TCP6ClientEndpoint
from twisted.internet.error import ConnectError
from twisted.internet.interfaces import IProtocol, IProtocolFactory, IStreamClientEndpoint
from twisted.internet.protocol import Factory
from twisted.python.failure import Failure
from twisted.web.client import URI, HTTPConnectionPool
from twisted.web.iweb import IAgentEndpointFactory
from zope.interface import implementer

from ..tls import is_tls_error, secured
from ._names import NamedEndpoint, Names

if TYPE_CHECKING:
    from ..tls import ClientTls, PeerTls

__all__ = ["Endpoints", "cause_of", "make_pool", "reason_of"]


@implementer(IStreamClientEndpoint)
class _Tracked:
    """An endpoint that keeps track of its open connections."""

    def __init__(self, endpoint: IStreamClientEndpoint, live: WeakSet[Any]) -> None:
        self._endpoint = endpoint
        self._live = live

    def connect(self, factory: IProtocolFactory) -> Deferred[IProtocol]:
        """Connect, without log lines: a peer that is down is called several times a second."""
        cast(Factory, factory).noisy = False
        return self._endpoint.connect(factory).addCallback(self._remember)

    def _remember(self, protocol: IProtocol) -> IProtocol:
        self._live.add(protocol)
        return protocol


@implementer(IAgentEndpointFactory)
class Endpoints:
    """Creates one endpoint for each address, and keeps track of all connections. IP addresses need no name look-up.

    :param connect_timeout: seconds for making a connection.
    :param tls: for ``https``.
    """

    def __init__(self, reactor: Any, connect_timeout: float, tls: PeerTls | ClientTls | None = None) -> None:
        self._live: WeakSet[Any] = WeakSet()
        self._reactor = reactor
        self._names = Names(reactor)
        self._connect_timeout = connect_timeout
        self._tls = tls
        self._member = ""
        self._made: dict[tuple[bytes, bytes, int], IStreamClientEndpoint] = {}

    def endpointForURI(self, uri: URI) -> IStreamClientEndpoint:
        """Return the endpoint for a URI."""
        key = (uri.scheme, uri.host, uri.port)
        if key not in self._made:
            self._made[key] = _Tracked(self._make(*key), self._live)
        return self._made[key]

    def towards(self, member: str) -> Endpoints:
        """Return endpoints at which only this member may answer, if they use TLS. :meth:`abort` includes them."""
        endpoints = copy(self)
        endpoints._member, endpoints._made = member, {}
        return endpoints

    def abort(self) -> None:
        """Abort all connections, also those that are closing but have unsent data."""
        for protocol in list(self._live):
            # One that is closed stays here until it is collected, and with TLS it cannot be aborted any more.
            if protocol.transport is not None and protocol.transport.connected:
                protocol.transport.abortConnection()

    def _make(self, scheme: bytes, host: bytes, port: int) -> IStreamClientEndpoint:
        name, timeout = host.decode("ascii"), self._connect_timeout
        endpoint: IStreamClientEndpoint
        if isIPAddress(name):
            endpoint = TCP4ClientEndpoint(self._reactor, name, port, timeout)
        elif isIPv6Address(name):
            endpoint = TCP6ClientEndpoint(self._reactor, name, port, timeout)
        else:
            endpoint = NamedEndpoint(self._reactor, self._names, name, port, timeout)
        return endpoint if self._tls is None else self._tls.connect(endpoint, self._member, self._reactor)


class _Pool(HTTPConnectionPool):
    """Kept-alive connections. A TLS handshake goes on after the call that has begun it, for the next call.

    Otherwise no call could ever succeed on a busy machine that needs longer for a handshake than a call may take.
    """

    def __init__(self, reactor: Any) -> None:
        super().__init__(reactor, persistent=True)
        self._begun: dict[Hashable, list[Any]] = {}
        """The connections that have no call yet."""

    def getConnection(self, key: Hashable, endpoint: IStreamClientEndpoint) -> Deferred[Any]:
        """Return a connection for one request."""
        begun = self._begun.setdefault(key, [])
        while begun:
            connection = begun.pop()
            if connection.transport.connected:
                return self._secure(connection, begun)
        made = super().getConnection(key, endpoint)
        return made if made.called else made.addCallback(self._secure, begun)

    def _secure(self, connection: Any, begun: list[Any]) -> Deferred[Any]:
        def failed(failure: Failure) -> Failure:
            if failure.check(CancelledError):
                begun.append(connection)
            return failure

        return secured(connection.transport).addCallbacks(lambda _: connection, failed)


def make_pool(reactor: Any, idle_connections: int, idle_timeout: float) -> HTTPConnectionPool:
    """Return a pool of kept-alive connections.

    :param idle_connections: how many unused connections are kept for each address; more are opened as needed.
    :param idle_timeout: seconds after which an unused connection is closed.
    """
    pool = _Pool(reactor)
    pool.maxPersistentPerHost = idle_connections
    pool.cachedConnectionTimeout = idle_timeout  # type: ignore[assignment]  # callLater takes fractions
    pool.retryAutomatically = False
    return pool


def cause_of(failure: Failure) -> Any:
    """Return the error without the one or two that twisted.web wraps around it."""
    error: Any = failure.value
    while getattr(error, "reasons", None):
        error = error.reasons[0].value
    return error


def reason_of(failure: Failure) -> str:
    """Return the reason of a failure, as a clause."""
    error = cause_of(failure)
    if is_tls_error(error):
        from ..tls import tls_reason

        return tls_reason(error)
    if isinstance(error, ConnectError) and error.osError:
        return os.strerror(error.osError)
    text = " ".join(str(error).split()).removesuffix(".")  # it becomes part of a sentence
    return f"{type(error).__name__}: {text}" if text else type(error).__name__
