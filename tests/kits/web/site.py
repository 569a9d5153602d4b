"""A base class for tests of the HTTP/1.1 server, with a fake clock and in-memory transports."""

from functools import partial
from io import BytesIO
from typing import Any, ClassVar

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Request

from tests.kits.turns import turn
from zlayer_consensus._access.admission import RequestKind
from zlayer_consensus._http import Head, HttpResponse, LimitedSite, Route, SiteLimits, limited_site


class Echo(Resource):
    """Echoes the request body. A request for ``/wait`` stays open until the test finishes it."""

    isLeaf = True

    def __init__(self) -> None:
        super().__init__()
        self.seen: list[bytes] = []
        self.requests: list[Request] = []
        self.waiting: list[Request] = []
        self.form_fields = 0

    def render(self, request: Request) -> bytes | int:
        assert request.content is not None
        body: bytes = request.content.read()
        self.seen.append(body)
        self.requests.append(request)
        self.form_fields += len(request.args or {})
        if request.path == b"/wait":
            self.waiting.append(request)
            return NOT_DONE_YET
        return b"<" + body + b">"


class DirectRequest:
    """A minimal stand-in for ``Request``, for routes that are served without twisted.web."""

    args = None

    def __init__(self, head: Head, body: bytes) -> None:
        self.content = BytesIO(body)
        self.uri, self.path, self.getHeader = head.target, head.raw_path, head.header
        self.response: Deferred[HttpResponse] = Deferred(self._cancelled)
        self._finish_waiters: list[Deferred[None]] = []
        self._body = b""

    def _cancelled(self, _response: object) -> None:
        for each in self._finish_waiters:
            each.errback(ConnectionDone())

    def notifyFinish(self) -> Deferred[None]:
        self._finish_waiters.append(Deferred())
        return self._finish_waiters[-1]

    def setHeader(self, name: bytes, value: bytes) -> None:
        assert name == b"Content-Length"

    def write(self, data: bytes) -> None:
        self._body += data

    def finish(self) -> None:
        self.response.callback(HttpResponse(200, b"", self._body))


class ClosingTransport(StringTransport):
    """A transport that, like a socket, notifies its protocol when it is closed."""

    protocol: Any = None

    def loseConnection(self) -> None:
        if self.connected:
            super().loseConnection()
            self.connected = False
            self.protocol.connectionLost(Failure(ConnectionDone()))

    def abortConnection(self) -> None:
        self.loseConnection()


class SiteTestCase(SynchronousTestCase):
    """Base class: a site on a fake clock, with one open connection."""

    limits: ClassVar[dict[str, Any]] = {}
    direct = False
    """Whether requests are served without twisted.web."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.echo = Echo()
        self.site: LimitedSite = limited_site(self.echo, limits=SiteLimits(**self.limits), reactor=self.clock)
        self.site.route = self.route
        self.wire, self.channel = self.connect()

    def route(self, head: Head) -> Route:
        limit = 10 << 20 if head.segments == (b"large",) else self.site.limits.body or 100
        kind = {b"health": RequestKind.PROBE, b"members": RequestKind.ADMINISTRATION}.get(
            head.segments[0], RequestKind.DATA
        )
        direct = self.direct and head.target != b"*"
        return Route(limit, kind, serve=partial(self.serve_directly, head) if direct else None)

    def serve_directly(self, head: Head, body: bytes) -> Deferred[HttpResponse]:
        request: Any = DirectRequest(head, body)
        response = self.echo.render(request)
        return succeed(HttpResponse(200, b"", response)) if isinstance(response, bytes) else request.response

    def connect(self, wire: Any = None, host: str = "192.0.2.1") -> tuple[Any, Any]:
        wire = wire or ClosingTransport()
        channel = self.site.buildProtocol(IPv4Address("TCP", host, 1))
        if channel is not None:
            wire.protocol = channel
            channel.makeConnection(wire)
        return wire, channel

    def send(self, *lines: bytes, body: bytes = b"") -> None:
        """Send a request head, followed by ``body``."""
        self.channel.dataReceived(b"\r\n".join([*lines, b"", b""]) + body)

    def post(self, *headers: bytes, path: bytes = b"/", body: bytes = b"") -> None:
        self.send(b"POST %s HTTP/1.1" % path, b"Host: x", *headers, body=body)

    def status(self) -> int:
        """Return the status of the only response, and check its Content-Length."""
        head, _, body = self.wire.value().partition(b"\r\n\r\n")
        lines = head.split(b"\r\n")
        [length] = [int(line.split(b":")[1]) for line in lines if line.lower().startswith(b"content-length:")]
        self.assertEqual(len(body), length)
        return int(lines[0].split(b" ")[1])

    def turns(self, count: int = 1) -> None:
        """Run ``count`` iterations of the event loop without advancing the clock."""
        for _ in range(count):
            turn(self.clock)

    def assert_no_timers(self) -> None:
        self.turns()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def assert_refused(self, status: int) -> None:
        """Assert that the request was refused with ``status`` before the resource, and the connection closed."""
        self.assertEqual(self.status(), status, self.wire.value())
        self.assertIn(b"Connection: close", self.wire.value())
        self.assertNotIn(b"Traceback", self.wire.value())
        self.assertEqual(self.echo.seen, [])
        self.clock.advance(2)
        self.assertTrue(self.wire.disconnecting)
        self.assert_no_timers()
        self.assertEqual(self.site.connections, 0)
        self.assertEqual(self.flushLoggedErrors(), [])
