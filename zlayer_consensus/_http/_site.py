"""What the connections of one listener share: limits, routes, slots, budgets and counters.

Nothing here depends on the version of HTTP.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Awaitable, Callable
from functools import lru_cache
from ipaddress import IPv6Address
from itertools import chain, islice
from typing import Any, Final, NamedTuple, Protocol

import attrs
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IAddress, IProtocol, IReactorTime
from twisted.logger import Logger
from twisted.python.failure import Failure
from twisted.web.resource import IResource
from twisted.web.server import Site

from .._access.admission import Admission, RefusalLog, RequestKind, TimeBudget
from .._util.histogram import Histogram
from ._headers import Head, HttpRefusal, HttpResponse, Response, header_lines

BATCH_LABEL: Final = "batch"
"""The label of requests with several calls. The route counts each call, so only a refused request is counted."""
_PARSING_SECONDS: Final = 0.005
"""Seconds in each turn of the event loop for parsing requests after the time for executing them is used up."""
_EVICTION_CANDIDATES: Final = 100
"""How many busy connections are considered to make room for a new one."""

_log = Logger()


@attrs.frozen(kw_only=True)
class SiteLimits:
    """The limits of one site. Times are in seconds, sizes in bytes.

    :param body: maximum size of a body, unless the site has a function that returns a :class:`~.Route`.
    :param connections: maximum number of connections. Beyond it, a new connection replaces the oldest one that never
        sent a complete request, or else the one that has been idle the longest. If all are busy, it is refused.
    :param reserved: how many of these connections are unavailable to data requests, which get 503 beyond the rest.
        Watches may take three quarters of that rest.
    :param memory: maximum bytes buffered for all connections together: incomplete or waiting requests, and unread
        responses. Beyond it, the connection that has held memory the longest is refused or disconnected. Connections
        that buffer up to 1 KiB are not counted.
    :param clients: a plural noun for those who connect, for the log.
    :param headers_timeout: time for the request line and headers, from the start of the connection, or from the first
        byte if the connection was kept alive.
    :param body_timeout: time for a body, from the end of its headers. A long body gets more, by ``body_rate``.
    :param body_rate: bytes per second: a body gets one extra second for each ``body_rate`` bytes of its declared
        length. With 0, it may take any time, as long as it does not pause for ``body_timeout``.
    :param idle_timeout: a kept-alive connection without a request is closed after this time. Clients have to close
        theirs sooner, otherwise a request may be lost when the site closes first.
    :param linger_timeout: how long the rest of a refused body is read and dropped. Closing at once would reset the
        connection, and the client would lose the response.
    """

    body: int = 0
    connections: int = 1000
    reserved: int = 0
    memory: int = 64 << 20
    clients: str = "clients"
    headers_timeout: float = 10.0
    body_timeout: float = 30.0
    body_rate: int = 64 << 10
    idle_timeout: float = 75.0
    linger_timeout: float = 2.0

    def slots(self) -> dict[RequestKind, int]:
        """Return how many requests of each kind may be in progress at a time."""
        data = self.connections - self.reserved
        return {
            RequestKind.DATA: data,
            RequestKind.WATCH: data * 3 // 4,
            RequestKind.ADMINISTRATION: max(1, self.reserved // 2),
        }


class Route(NamedTuple):
    """How a site treats one request. It is decided from the head, before the body is read.

    :param body_limit: maximum size of the body in bytes.
    :param kind: the kind of slot that the request takes.
    :param label: what the request does, as one of a few words for the metrics.
    :param serve: gets the body and returns the response, in place of twisted.web and the site's resource. The Deferred
        is cancelled if the client disconnects. To stream the response, it fires with a resource that renders it.
    :param refuse: returns the response, if the request is refused. Such a request takes no slot. If its body has not
        arrived yet, it is not read, and the connection is closed.
    :param client: who holds the slot; by default the client's network.
    """

    body_limit: int = 0
    kind: RequestKind = RequestKind.DATA
    label: str = "other"
    serve: Callable[[bytes], Deferred[HttpResponse] | Deferred[Response]] | None = None
    refuse: Callable[[], HttpResponse] | None = None
    client: str = ""


class _Connection(Protocol):
    """What a site needs of a connection."""

    network: str
    queued: bool
    """Whether it is waiting for its turn, in which case none of its request has been executed."""

    def abort(self) -> None: ...


class LimitedSite(Site):
    """A site with limits. Create it with :func:`limited_site`.

    :param connect: returns the protocol for a new connection, given the site and the client's network.
    """

    noisy = False

    def __init__(
        self,
        resource: IResource,
        limits: SiteLimits,
        reactor: IReactorTime,
        budget: TimeBudget,
        connect: Callable[[LimitedSite, str], _Connection],
    ) -> None:
        super().__init__(resource, reactor=reactor)
        self.limits = limits
        self.route: Callable[[Head], Route] = lambda _head: Route(limits.body)
        """Returns the route of each request; see :meth:`serve`."""
        self.render_error: Callable[[BaseException | None, Head | None], HttpResponse] = _plain_error
        """Returns the response for a :exc:`HttpRefusal`, or for an exception of a route or resource. It also gets
        the head of the request, if that was parsed. By default the response is plain text."""
        self.http2: Callable[[Any], IProtocol | str] | None = None
        """Gets a connection that starts with HTTP/2's preface, and returns the protocol for the rest of it, or why the
        client is disconnected. By default the preface is an invalid request."""
        self.drain: Callable[[], Awaitable[None]] = lambda: succeed(None)
        """Tells HTTP/2 clients to disconnect, and waits for their calls. Call it when the site no longer listens."""
        self.admission = Admission(budget, limits.slots(), limits.memory)
        self.parsing = TimeBudget(reactor, _PARSING_SECONDS)
        """The budget for parsing when ``admission.budget`` is used up. Only the head shows if a request is urgent."""
        self.refusals = RefusalLog(_log, reactor.seconds)
        self.requests: dict[tuple[str, ...], Histogram] = {}
        """How long requests took, by label and outcome: ``ok``, ``refused`` or ``failed``."""
        self.calls = 0
        """The number of gRPC calls in progress."""
        self.received = 0
        """Bytes that clients have sent."""
        self.sent = 0
        """Bytes of responses."""
        self.bbr = False
        """Whether new connections ask for BBR as their congestion control."""
        self.stopping = False
        """Whether the site no longer listens. Then each response closes its connection, so that clients go elsewhere,
        and none of them sends a request while the process exits."""
        self._connect = connect
        # Each connection is in one of these, oldest first. Fresh ones have never sent a complete request.
        self._fresh: dict[_Connection, None] = {}
        self._idle: dict[_Connection, None] = {}
        self._busy: dict[_Connection, None] = {}
        self._networks: Counter[str] = Counter()
        """The number of connections from each network."""
        self._has_warned = False
        """Whether the warning about the limit of connections was logged. It is reset when a quarter of them is free."""

    def serve(self, resource: IResource, route: Callable[[Head], Route]) -> None:
        """Serve another resource from now on.

        :param route: called once for each request, as soon as its head has arrived.
        """
        self.resource = resource
        self.route = route

    def refuse_http2(self, reason: str) -> None:
        """Disconnect clients of HTTP/2 from now on, and log this reason."""
        self.http2 = lambda _connection: reason

    def count_request(self, label: str, status: int, seconds: float) -> None:
        """Count a response. 404 is not a refusal: most of them say that there is no such key."""
        if label == BATCH_LABEL and status == 200:
            return

        if status < 400 or status == 404:
            outcome = "ok"
        elif status < 500:
            outcome = "refused"
        else:
            outcome = "failed"

        key = (label, outcome)
        if key not in self.requests:
            self.requests[key] = Histogram()
        self.requests[key].add(seconds)

    def startFactory(self) -> None:
        """Do nothing: there is no request log to open."""

    def stopFactory(self) -> None:
        """Announce in all responses from now on that the connection will be closed."""
        self.stopping = True

    def acceptableProtocols(self) -> list[bytes]:
        """Offer only HTTP/1.1 in a TLS handshake."""
        return [b"http/1.1"]

    def buildProtocol(self, addr: IAddress | None) -> Any:
        """Return the protocol for a new connection, or None to refuse it."""
        network = _network_of(getattr(addr, "host", ""))
        if self.connections >= self.limits.connections and not self._make_room(network):
            return None
        return self._connect(self, network)

    @property
    def connections(self) -> int:
        """The number of open connections."""
        return len(self._fresh) + len(self._idle) + len(self._busy)

    def abort_connections(self, most: int) -> None:
        """Abort up to ``most`` connections, busy or not."""
        for connection in list(islice(chain(self._fresh, self._idle, self._busy), most)):
            connection.abort()

    def add(self, connection: _Connection) -> None:
        """Count a new connection."""
        self._fresh[connection] = None
        self._networks[connection.network] += 1

    def mark(self, connection: _Connection, *, busy: bool) -> None:
        """Record activity on a connection. Unless it is busy it can be evicted, but only after all older idle ones."""
        self._unlist(connection)
        if busy:
            self._busy[connection] = None
        else:
            self._idle[connection] = None

    def remove(self, connection: _Connection) -> None:
        """Stop counting a connection."""
        self._unlist(connection)
        self._networks[connection.network] -= 1
        if not self._networks[connection.network]:
            del self._networks[connection.network]
        if self.connections < self.limits.connections * 3 // 4:
            self._has_warned = False

    def _unlist(self, connection: _Connection) -> None:
        self._fresh.pop(connection, None)
        self._idle.pop(connection, None)
        self._busy.pop(connection, None)

    def _make_room(self, network: str) -> bool:
        """Evict a connection in favour of a new one from ``network``; return whether there was one to evict."""
        if not self._has_warned:
            self._has_warned = True
            _log.warn(
                "The limit of {limit} connections of {clients} is reached: a new connection now replaces an idle one, "
                "or is refused if none is idle",
                limit=self.limits.connections,
                clients=self.limits.clients,
            )

        victim = self._least_valuable(network)
        if victim is None:
            return False
        victim.abort()
        return True

    def _least_valuable(self, network: str) -> _Connection | None:
        """Return the connection that a new one from ``network`` may replace, or None.

        If all are busy, choose one whose request is still waiting and whose network has more connections than the new
        one's. Otherwise one client could lock out health checks by opening thousands of connections.
        """
        if self._fresh:
            return next(iter(self._fresh))
        if self._idle:
            return next(iter(self._idle))

        own_connections = self._networks[network] + 1  # including the new one
        for connection in islice(self._busy, _EVICTION_CANDIDATES):
            if connection.queued and self._networks[connection.network] > own_connections:
                return connection
        return None


@lru_cache(4096)
def _network_of(host: str) -> str:
    """Return what a client cannot change at will: its IPv4 address, or the first half of its IPv6 address."""
    if ":" not in host:
        return host
    address = IPv6Address(host)
    if address.ipv4_mapped is not None:
        return str(address.ipv4_mapped)
    return address.packed[:8].hex()


def _plain_error(error: BaseException | None, _head: Head | None) -> HttpResponse:
    if not isinstance(error, HttpRefusal):
        _log.failure("A request has failed; its client gets 500", Failure(error))
        return HttpResponse(500, header_lines({b"Content-Type": b"text/plain"}), b"the request has failed\n")

    headers = {b"Content-Type": b"text/plain"}
    if error.status == 503:
        headers[b"Retry-After"] = b"1"
    return HttpResponse(error.status, header_lines(headers), f"{error}\n".encode())
