"""The server connection: what it refuses while a request arrives, and how it paces a response."""

import re
import socket
from functools import partial
from io import BytesIO
from itertools import cycle
from types import SimpleNamespace
from typing import Any, ClassVar, cast

from hypothesis import given
from hypothesis import strategies as st
from twisted.internet import tcp
from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.protocol import ClientFactory, Protocol, connectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import MemoryReactor, StringTransport
from twisted.logger import capturedLogs
from twisted.protocols.basic import FileSender
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase, TestCase
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET, Request

from tests.kits.turns import turn
from zlayer_consensus.admission import Kind
from zlayer_consensus.web import (
    Head,
    HttpRefusal,
    HttpResponse,
    LimitedSite,
    Route,
    SiteLimits,
    _server,
    limited_site,
)
from zlayer_consensus.web._server import State

_TRICKY = st.sampled_from([b"x", b"\n", b"\r\n", b"\r\n\r\n", b"0\r\n\r\n", b"\r\n0\r\n\r\nGET / HTTP/1.1\r\n\r\n"])


class Echo(Resource):
    """Answers a POST with its body, and ``/wait`` when it is told to."""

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
    """As much of a request as the tests need when no library has made one."""

    args = None

    def __init__(self, head: Head, body: bytes) -> None:
        self.content = BytesIO(body)
        self.uri, self.path, self.getHeader = head.target, head.raw_path, head.header
        self.answer: Deferred[HttpResponse] = Deferred(self._cancelled)
        self._gone: list[Deferred[None]] = []
        self._body = b""

    def _cancelled(self, _answer: object) -> None:
        for each in self._gone:
            each.errback(ConnectionDone())

    def notifyFinish(self) -> Deferred[None]:
        self._gone.append(Deferred())
        return self._gone[-1]

    def setHeader(self, name: bytes, value: bytes) -> None:
        assert name == b"Content-Length"

    def write(self, data: bytes) -> None:
        self._body += data

    def finish(self) -> None:
        self.answer.callback(HttpResponse(200, b"", self._body))


class Wire(StringTransport):
    """Delivers nothing more once it is closed, as a socket."""

    protocol: Any = None

    def loseConnection(self) -> None:
        if self.connected:
            super().loseConnection()
            self.connected = False
            self.protocol.connectionLost(Failure(ConnectionDone()))

    def abortConnection(self) -> None:
        self.loseConnection()


class Case(SynchronousTestCase):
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
        kind = {b"health": Kind.PROBE, b"members": Kind.ADMINISTRATION}.get(head.segments[0], Kind.DATA)
        direct = self.direct and head.target != b"*"
        return Route(limit, kind, serve=partial(self.serve_directly, head) if direct else None)

    def serve_directly(self, head: Head, body: bytes) -> Deferred[HttpResponse]:
        request: Any = DirectRequest(head, body)
        answer = self.echo.render(request)
        return succeed(HttpResponse(200, b"", answer)) if isinstance(answer, bytes) else request.answer

    def connect(self, wire: Any = None, host: str = "192.0.2.1") -> tuple[Any, Any]:
        wire = wire or Wire()
        channel = self.site.buildProtocol(IPv4Address("TCP", host, 1))
        if channel is not None:
            wire.protocol = channel
            channel.makeConnection(wire)
        return wire, channel

    def send(self, *lines: bytes, body: bytes = b"") -> None:
        """Send a head and what follows it."""
        self.channel.dataReceived(b"\r\n".join([*lines, b"", b""]) + body)

    def post(self, *headers: bytes, path: bytes = b"/", body: bytes = b"") -> None:
        self.send(b"POST %s HTTP/1.1" % path, b"Host: x", *headers, body=body)

    def status(self) -> int:
        """Return the status of the only answer; its body is as long as it says."""
        head, _, body = self.wire.value().partition(b"\r\n\r\n")
        lines = head.split(b"\r\n")
        [length] = [int(line.split(b":")[1]) for line in lines if line.lower().startswith(b"content-length:")]
        self.assertEqual(len(body), length)
        return int(lines[0].split(b" ")[1])

    def turns(self, count: int = 1) -> None:
        """Let the event loop turn; it takes no time."""
        for _ in range(count):
            turn(self.clock)

    def assert_no_timers(self) -> None:
        self.turns()
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def assert_refused(self, status: int) -> None:
        """The answer is there, nothing reached the resource, and the connection ends."""
        self.assertEqual(self.status(), status, self.wire.value())
        self.assertIn(b"Connection: close", self.wire.value())
        self.assertNotIn(b"Traceback", self.wire.value())
        self.assertEqual(self.echo.seen, [])
        self.clock.advance(2)
        self.assertTrue(self.wire.disconnecting)
        self.assert_no_timers()
        self.assertEqual(self.site.connections, 0)
        self.assertEqual(self.flushLoggedErrors(), [])


class BodyTests(Case):
    def test_bodies_within_the_limit(self) -> None:
        self.post(b"Content-Length: 100", body=b"x" * 100)
        self.assertEqual(self.echo.seen, [b"x" * 100])
        self.assertEqual(self.status(), 200)
        self.wire.clear()
        self.post(b"Transfer-Encoding: chunked", body=b"32\r\n%s\r\n32\r\n%s\r\n0\r\n\r\n" % (b"x" * 50, b"y" * 50))
        self.assertEqual(self.echo.seen[1], b"x" * 50 + b"y" * 50)
        self.wire.clear()
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.assertEqual(self.echo.seen[2], b"")
        self.assertFalse(self.wire.disconnecting)

    def test_client_that_speaks_tls(self) -> None:
        """It learns at once that this port does not, instead of waiting until its request is too late."""
        self.channel.dataReceived(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
        self.assert_refused(400)

    def test_declared_length(self) -> None:
        """A-10: refused at the headers, before a byte of the body."""
        self.post(b"Content-Length: 101")
        self.assert_refused(413)

    def test_declared_length_with_expect(self) -> None:
        """A-10: and without ``100 Continue``, which twisted.web sends by itself."""
        self.post(b"Content-Length: 101", b"Expect: 100-continue")
        self.assertNotIn(b"100 Continue", self.wire.value())
        self.assert_refused(413)

    def test_expect_within_the_limit(self) -> None:
        self.post(b"Content-Length: 3", b"Expect: 100-continue")
        self.assertEqual(self.wire.value(), b"HTTP/1.1 100 Continue\r\n\r\n")
        self.channel.dataReceived(b"abc")
        self.assertEqual(self.echo.seen, [b"abc"])

    def test_other_methods(self) -> None:
        """A-10: a body is a body, whatever the method."""
        self.send(b"GET / HTTP/1.1", b"Host: x", b"Content-Length: 101")
        self.assert_refused(413)

    def test_limit_by_path(self) -> None:
        self.post(b"Content-Length: 101", path=b"/large?x=y", body=b"x" * 101)
        self.assertEqual(self.echo.seen, [b"x" * 101])

    def test_endless_chunks(self) -> None:
        """A-11: counted, also when each chunk is one byte; what follows is thrown away."""
        self.post(b"Transfer-Encoding: chunked")
        for _ in range(100):
            self.channel.dataReceived(b"1\r\nx\r\n")
        self.assertEqual(self.wire.value(), b"")
        self.channel.dataReceived(b"1\r\nx\r\n" * 50)
        self.assertEqual(self.status(), 413)
        self.channel.dataReceived(b"0\r\n\r\nGET / HTTP/1.1\r\nHost: x\r\n\r\n")
        self.assert_refused(413)

    def test_chunk_of_enormous_size(self) -> None:
        """A-11"""
        self.post(b"Transfer-Encoding: chunked", body=b"F" * 16 + b"\r\n" + b"x" * 101)
        self.assert_refused(413)
        self.setUp()
        self.post(b"Transfer-Encoding: chunked", body=b"1" + b"0" * 16 + b"\r\n")  # it would wrap around to 0
        self.assert_refused(400)

    def test_whole_body_too_large_in_one_packet(self) -> None:
        self.post(b"Content-Length: 101", body=b"x" * 101 + b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        self.assert_refused(413)

    def test_flood_after_a_refusal_ends_at_once(self) -> None:
        self.post(b"Content-Length: 999999999")
        for _ in range(5):
            self.assertFalse(self.wire.disconnecting)
            self.channel.dataReceived(b"x" * (1 << 20))
        self.assertTrue(self.wire.disconnecting)
        self.assert_no_timers()

    def test_large_bodies_are_whole(self) -> None:
        for size in (100_000, (4 << 20) + 1):
            self.post(b"Content-Length: %d" % size, path=b"/large", body=b"x" * size)
            self.assertEqual(len(self.echo.seen.pop()), size)
            self.wire.clear()

    def test_forms_are_not_parsed(self) -> None:
        self.post(b"Content-Type: application/x-www-form-urlencoded", b"Content-Length: 3", body=b"a=b")
        self.wire.clear()
        self.post(b"Content-Type: multipart/form-data; boundary=x", b"Content-Length: 3", body=b"--x")
        self.assertEqual(self.echo.seen, [b"a=b", b"--x"])
        self.assertEqual(self.echo.form_fields, 0)

    def test_client_hangs_up_in_the_middle(self) -> None:
        """A-17: nothing is left."""
        self.post(b"Content-Length: 5000", path=b"/large", body=b"x")
        self.channel.dataReceived(b"y" * 4000)
        self.assertGreater(self.site.admission.kept, 4000)
        self.wire.loseConnection()
        self.assertEqual((self.site.admission.kept, self.site.connections, self.echo.seen), (0, 0, []))
        self.assert_no_timers()


class UnauthenticatedTests(Case):
    """A-01: who may not send a request is told so before its body is read."""

    def setUp(self) -> None:
        super().setUp()
        self.heads: list[Head] = []

    def route(self, head: Head) -> Route:
        self.heads.append(head)
        route = super().route(head)
        if head.header(b"name") == b"friend":
            return route
        return route._replace(refuse=lambda: HttpResponse(401, b"Why: unknown\r\n", b"go away"))

    def test_body_of_a_stranger(self) -> None:
        """Nothing of it is kept, whatever has come with the head; and it is not asked for."""
        for line in (b"Content-Length: 100", b"Transfer-Encoding: chunked"):
            for more in ([], [b"Expect: 100-continue"]):
                self.setUp()
                self.post(line, *more, path=b"/x?y=z", body=b"5\r\nab")
                self.assertEqual(self.site.admission.kept, 0)
                self.assertTrue(self.wire.value().startswith(b"HTTP/1.1 401 Unauthorized\r\n"))
                self.assertIn(b"Why: unknown\r\n", self.wire.value())
                self.assertTrue(self.wire.value().endswith(b"\r\n\r\ngo away"))
                self.assert_refused(401)
                [head] = self.heads
                self.assertEqual((head.method, head.target, head.caller), (b"POST", b"/x?y=z", "192.168.1.1"))

    def test_a_stranger_that_expects_an_answer_before_it_sends(self) -> None:
        """Also if it does not wait."""
        self.post(b"Content-Length: 3", b"Expect: 100-continue", body=b"abc")
        self.assert_refused(401)

    def test_body_of_a_friend(self) -> None:
        self.post(b"Name: friend", b"Content-Length: 3", b"Expect: 100-continue")
        self.assertEqual(self.wire.value(), b"HTTP/1.1 100 Continue\r\n\r\n")
        self.channel.dataReceived(b"abc")
        self.assertEqual(self.echo.seen, [b"abc"])

    def test_complete_requests_keep_their_connection(self) -> None:
        self.post(b"Content-Length: 3", body=b"abc")
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.post(b"Name: friend", b"Content-Length: 3", body=b"def")
        self.assertEqual(re.findall(rb"HTTP/1.1 (...)", self.wire.value()), [b"401", b"401", b"200"])
        self.assertEqual(self.echo.seen, [b"def"])


class FriendlyTests(Case):
    """The site as the clients' listener has it."""

    limits: ClassVar = {"body": 10}

    def test_no_length_is_an_empty_body(self) -> None:
        self.post()
        self.assertEqual(self.echo.seen, [b""])

    def test_refusals_in_the_form_of_the_application(self) -> None:
        def render_error(error: BaseException | None, head: Head | None) -> HttpResponse:
            assert isinstance(error, HttpRefusal) and head is not None and head.method == b"POST"
            return HttpResponse(error.status, b"Content-Type: application/json\r\n", b'{"status": %d}' % error.status)

        self.site.render_error = render_error
        self.post(b"Content-Length: 11")
        self.assertIn(b"application/json", self.wire.value())
        self.assertTrue(self.wire.value().endswith(b'{"status": 413}'))
        self.assert_refused(413)


class SyntaxTests(Case):
    """A-13: what is not HTTP gets 400, and nothing that follows it is looked at."""

    def test_lengths(self) -> None:
        for bad in (b"1" * 5000, b"0" * 4400 + b"1", b"+5", b"-1", b"5,5", b"", b"5 5", b"0x5", b"1e3", b"\xb2"):
            self.setUp()
            self.post(b"Content-Length: " + bad, body=b"hello")
            self.assert_refused(400)

    def test_length_twice_or_with_chunks(self) -> None:
        for lines in (
            [b"Content-Length: 5", b"Content-Length: 5"],
            [b"Content-Length: 5", b"Transfer-Encoding: chunked"],
            [b"Transfer-Encoding: chunked", b"Content-Length: 5"],
            [b"Transfer-Encoding: chunked", b"Transfer-Encoding: chunked"],
            [b"Transfer-Encoding: gzip"],
        ):
            for more in ([], [b"X: y"]):
                self.setUp()
                self.post(*lines, *more, body=b"hello")
                self.assert_refused(400)

    def test_other_nonsense(self) -> None:
        for head in (
            b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03\r\n\r\n",
            b"GET /\r\n\r\n",
            b"GET / HTTP/9.9\r\n\r\n",
            b"GET / HTTP/1.1\r\nno colon\r\nHost: x\r\n\r\n",
            b"GET / HTTP/1.1\r\nHost : x\r\n\r\n",
            b"GET / HTTP/1.1\r\nX: a\x00b\r\nHost: x\r\n\r\n",
            b"GET / HTTP/1.1\r\nHost: x\r\n" + b"X: y\r\n" * 600 + b"\r\n",
            b"GET /\r\nHost: x\r\n\r\n",
            b"GET /HTTP/1.1\r\nHost: x\r\n\r\n",
            b"GET /\nX: HTTP/1.1\r\nHost: x\r\n\r\n",
            b"GET / HTTP/2.0\r\nHost: x\r\n\r\n",
            b"GET / RTSP/1.0\r\nHost: x\r\n\r\n",
            b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n",
            b"BREW / HTTP/1.1\r\nHost: x\r\n\r\n",
            b"CONNECT x:443 HTTP/1.1\r\nHost: x\r\n\r\n",
            b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n0x3\r\nabc\r\n0\r\n\r\n",
        ):
            self.setUp()
            self.channel.dataReceived(head)
            self.assert_refused(400)

    def test_enormous_head(self) -> None:
        for rest in (b"X: " + b"y" * 20_000, b"X: %s\r\n" % (b"y" * 8000) * 3 + b"\r\n", b"X" * 257 + b": y\r\n\r\n"):
            self.setUp()
            self.channel.dataReceived(b"GET / HTTP/1.1\r\nHost: x\r\n" + rest)
            self.assert_refused(431)

    def test_empty_lines_between_requests(self) -> None:
        """They are not the start of a request, and do not keep the connection open."""
        self.post(b"Content-Length: 1", body=b"1\r\n")
        self.post(b"Content-Length: 1", body=b"2\r\n")
        self.turns()
        self.assertEqual(self.echo.seen, [b"1", b"2"])
        self.wire.clear()
        for _ in range(15):
            self.assertFalse(self.wire.disconnecting)
            self.channel.dataReceived(b"\r\n")
            self.clock.advance(5)
        self.assertEqual((self.wire.disconnecting, self.wire.value()), (True, b""))

    def test_pipelined_requests_come_in_order(self) -> None:
        """A-16"""
        for n in range(100):
            self.post(b"Content-Length: 3", body=b"%03d" % n)
        answers = [part for part in self.wire.value().split(b"HTTP/1.1 200 OK") if part]
        self.assertEqual([answer[-5:] for answer in answers], [b"<%03d>" % n for n in range(100)])

    def test_refusal_behind_an_answer_under_way(self) -> None:
        """A-16: a pipelined request that is refused waits for its turn."""
        self.post(b"Content-Length: 1", path=b"/wait", body=b"1")
        self.post(b"Content-Length: 999")
        self.assertEqual(self.wire.value(), b"")
        request = self.echo.waiting.pop()
        request.setHeader(b"Content-Length", b"2")
        request.write(b"ok")
        request.finish()
        self.turns()
        first, _, second = self.wire.value().partition(b"okHTTP/1.1 ")
        self.assertTrue(first.startswith(b"HTTP/1.1 200 "))
        self.assertTrue(second.startswith(b"413 "))

    def test_thousands_of_options_and_cookies(self) -> None:
        for head in (b"GET /?%b HTTP/1.1", b"GET / HTTP/1.1\r\nCookie: %b"):
            for separator in (b";", b"a=&")[: 1 + (b"?" in head)]:
                for count, status in ((1000, 200), (1001, 400)):
                    self.wire, self.channel = self.connect()
                    self.send(head % (separator * count), b"Host: x")
                    self.assertEqual(self.status(), status, head)


class DeadlineTests(Case):
    """A-14: deadlines are absolute, so that a byte now and then wins nothing."""

    limits: ClassVar = {"headers_timeout": 10.0, "body_timeout": 30.0, "body_rate": 10, "idle_timeout": 75.0}

    def trickle(self, data: bytes, every: float, total: float) -> None:
        for at in range(int(total / every)):
            if self.wire.disconnecting or self.channel.state is State.REFUSED:
                return
            self.channel.dataReceived(data[at : at + 1])
            self.clock.advance(every)

    def test_silence(self) -> None:
        """Nothing was asked, so nothing is refused: browsers open connections in reserve."""
        self.clock.advance(9.9)
        self.assertFalse(self.wire.disconnecting)
        self.clock.advance(0.2)
        self.assertTrue(self.wire.disconnecting)
        self.assertEqual(self.wire.value(), b"")

    def test_slow_headers(self) -> None:
        self.trickle(b"GET / HTTP/1.1\r\nHost: x\r\nX: " + b"y" * 1000, 5, 100)
        self.assertLess(self.clock.seconds(), 11)
        self.assert_refused(408)

    def test_headers_that_never_end(self) -> None:
        self.channel.dataReceived(b"GET / HTTP/1.1\r\n")
        for _ in range(20):
            if self.channel.state is not State.REFUSED:
                self.channel.dataReceived(b"X: y\r\n")
                self.clock.advance(1)
        self.assertEqual(self.clock.seconds(), 10)
        self.assert_refused(408)

    def test_body_that_stalls(self) -> None:
        """Its time grows with what it declares: 30 s and 100 bytes at 10 bytes a second."""
        self.post(b"Content-Length: 100")
        self.trickle(b"x" * 99, 0.9, 39.7)
        self.assertEqual(self.wire.value(), b"")
        self.clock.advance(1)
        self.assert_refused(408)

    def test_chunks_that_stall(self) -> None:
        """A-11"""
        self.post(b"Transfer-Encoding: chunked", body=b"5\r\nab")
        self.clock.advance(30)
        self.assert_refused(408)

    def test_request_in_pieces_within_its_time(self) -> None:
        for byte in b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabc":
            self.channel.dataReceived(bytes([byte]))
            self.clock.advance(0.1)
        self.assertEqual(self.echo.seen, [b"abc"])
        self.assertEqual(self.status(), 200)

    def test_second_request_has_its_own_time(self) -> None:
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.wire.clear()
        self.clock.advance(40)
        self.channel.dataReceived(b"GET / HTTP/1.1\r\n")
        self.clock.advance(9)
        self.assertEqual(self.wire.value(), b"")
        self.clock.advance(1)
        self.assertEqual(self.status(), 408)

    def test_idle_connection_is_closed(self) -> None:
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.clock.advance(74)
        self.assertFalse(self.wire.disconnecting)
        self.clock.advance(1)
        self.assertTrue(self.wire.disconnecting)
        self.assert_no_timers()

    def test_client_that_does_not_let_go(self) -> None:
        """With TLS it has to agree to the end. If it does not, it is cut off, and cannot fill the log with that."""
        self.patch(self.wire, "loseConnection", lambda: None)
        self.patch(self.wire, "abortConnection", lambda: Wire.loseConnection(self.wire))
        with capturedLogs() as events:
            self.clock.pump([10, 2, 15])
        self.assertTrue(self.wire.disconnecting)
        self.assertEqual(events, [])

    def test_answer_may_take_its_time(self) -> None:
        """The time for an idle connection begins with the end of the answer."""
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.clock.advance(1000)
        self.echo.waiting[0].finish()
        self.clock.advance(74)
        self.assertFalse(self.wire.disconnecting)
        self.clock.advance(1)
        self.assertTrue(self.wire.disconnecting)
        self.assert_no_timers()

    def test_usual_request_starts_no_timer(self) -> None:
        """It arrives whole; thousands of timers a second would cost more than it takes to parse them."""
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.clock.advance(20)
        timers = self.clock.getDelayedCalls()[:]
        self.post(b"Content-Length: 3", body=b"abc")
        self.turns()
        self.assertEqual(self.clock.getDelayedCalls(), timers)


class ConnectionTests(Case):
    """A-15: the number of connections is limited, and those that work are the last to go."""

    limits: ClassVar = {"connections": 5}

    def work(self, channel: Any) -> None:
        channel.dataReceived(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")

    def test_idle_strangers_make_room_for_each_other(self) -> None:
        self.work(self.channel)
        strangers = [self.connect() for _ in range(2000)]
        self.assertFalse(self.wire.disconnecting)
        self.assertEqual([wire.disconnecting for wire, _ in strangers].count(False), 4)
        self.assertFalse(strangers[-1][0].disconnecting)
        self.work(self.channel)
        self.assertEqual(self.wire.value().count(b"200 OK"), 2)
        self.assertLessEqual(len(self.clock.getDelayedCalls()), 10)

    def test_longest_idle_goes_before_a_newcomer_is_refused(self) -> None:
        others = [self.connect() for _ in range(4)]
        for _, channel in others:
            self.work(channel)
        self.work(self.channel)
        self.work(others[0][1])
        newcomer, _ = self.connect()
        self.assertFalse(newcomer.disconnecting)
        self.assertEqual([wire.disconnecting for wire, _ in others], [False, True, False, False])
        self.assertFalse(self.wire.disconnecting)

    def test_work_is_never_cut_off(self) -> None:
        for _ in range(4):
            _, channel = self.connect()
            channel.dataReceived(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n")
        self.channel.dataReceived(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n")
        self.assertIs(self.connect()[1], None)
        self.assertFalse(self.wire.disconnecting)

    def test_one_client_does_not_lock_out_another(self) -> None:
        """If its requests take all places, one that has not begun makes room for the other's."""
        while not self.site.admission.budget.over:
            self.clock.rightNow += 1
        crowd = [(self.wire, self.channel), *(self.connect() for _ in range(4))]
        for _, channel in crowd:
            self.work(channel)
        self.assertIs(self.connect()[1], None)
        wires = [self.connect(host=f"192.0.2.{number}")[0] for number in (2, 3, 4)]
        self.assertEqual([wire.disconnecting for wire, _ in crowd], [True, False, False, False, False])
        self.assertEqual([wire.disconnecting for wire in wires], [True, True, False], "idle ones go first")
        self.turns(6)
        self.assertEqual([wire.value()[9:12] for wire, _ in crowd], [b"", *[b"200"] * 4])

    def test_the_log_says_once_that_all_places_are_taken(self) -> None:
        for _ in range(2):
            with capturedLogs() as events:
                wires = [self.connect()[0] for _ in range(20)]
            told = [event for event in events if "is reached" in event["log_format"]]
            self.assertEqual([(event["limit"], event["clients"]) for event in told], [(5, "clients")])
            for wire in wires:
                wire.loseConnection()

    def test_closed_connections_make_room(self) -> None:
        for _ in range(50):
            wire, channel = self.connect()
            channel.dataReceived(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n")
            wire.loseConnection()
        self.assertFalse(self.wire.disconnecting)


class Reader(Wire):
    """Tells its producer to pause while more than 64 KiB wait to be read, as a socket."""

    def write(self, data: bytes) -> None:
        super().write(data)
        if len(self.value()) > 65_536:
            self.protocol.pauseProducing()

    def read(self) -> None:
        """Read everything."""
        self.clear()
        self.protocol.resumeProducing()


class OverloadTests(Case):
    """Time passes only while requests are answered: 4 ms for each. A turn has 10 ms, so it answers three."""

    limits: ClassVar = {"connections": 400, "reserved": 100}

    def setUp(self) -> None:
        super().setUp()
        render = self.echo.render

        def slowly(request: Request) -> bytes | int:
            self.clock.rightNow += 0.004
            answer = render(request)
            return answer if request.path != b"/page" else b"x" * 1_000_000

        self.echo.render = slowly  # type: ignore[method-assign]

    def ask(self, channel: Any, path: bytes = b"/", times: int = 1) -> None:
        channel.dataReceived(b"GET %s HTTP/1.1\r\nHost: x\r\n\r\n" % path * times)

    def answered(self) -> int:
        return len(self.echo.seen)

    def test_a_connection_has_one_request_in_a_turn(self) -> None:
        self.ask(self.channel, times=1000)
        for number in range(1, 1001):
            self.assertEqual(self.answered(), number)
            self.turns()
        self.assertEqual(self.answered(), 1000)
        self.assertEqual(self.wire.value().count(b"200 OK"), 1000)
        self.assertEqual(self.site.admission.kept, 0)

    def test_client_that_reads_nothing(self) -> None:
        """The next request waits until the answer before it is on its way, and nothing more is read meanwhile."""
        wire, channel = self.connect(Reader())
        self.ask(channel, b"/page", times=1000)
        self.turns(50)
        self.assertEqual(self.answered(), 1)
        self.assertEqual(wire.producerState, "paused")
        self.assertLess(self.site.admission.kept, 1_100_000)
        wire.read()
        self.turns(50)
        self.assertEqual(self.answered(), 2)
        self.assertLess(len(wire.value()), 1_001_000)

    def test_many_clients_that_read_nothing(self) -> None:
        """Together they keep no more than the site has memory for; who has not read for the longest is cut off."""
        wires = [self.connect(Reader())[0] for _ in range(100)]
        for wire in wires:
            self.ask(wire.protocol, b"/page")
            self.turns()
            self.assertLessEqual(self.site.admission.kept, 64 << 20)
        cut = [wire.disconnecting for wire in wires]
        self.assertEqual(cut, sorted(cut, reverse=True))
        self.assertGreater(cut.count(False), 60)

    def test_a_turn_ends_between_clients(self) -> None:
        channels = [self.connect()[1] for _ in range(300)]
        for channel in channels:
            self.ask(channel)
        for number in range(1, 101):
            self.assertEqual(self.answered(), 3 * number)
            self.turns()
        self.assertEqual(self.site._busy, {})

    def test_time_in_the_queue_is_not_the_clients(self) -> None:
        """A request that is here in time is answered, however long it waits for its turn."""
        channels = [self.connect()[1] for _ in range(10)]
        for channel in channels:
            self.ask(channel)
        self.clock.rightNow += 60.0
        self.turns(10)
        self.assertEqual(self.answered(), 10)

    def test_probes_and_administration_go_first(self) -> None:
        for _ in range(290):
            self.ask(self.connect()[1])
        for path in (b"/health", b"/members"):
            wire, channel = self.connect()
            self.ask(channel, path)
            self.turns()
            self.assertIn(b"200 OK", wire.value())
        self.assertLess(self.answered(), 20)

    def test_requests_that_wait_leave_places(self) -> None:
        """A thousand reads wait for a quorum. The health check and the administrator are served."""
        wires = []
        for _ in range(1000):
            wire, channel = self.connect()
            self.ask(channel, b"/wait")
            self.turns()
            wires.append(wire)
        self.assertEqual(len(self.echo.waiting), 300)
        refused = [wire.value() for wire in wires if wire.value()]
        self.assertEqual(len(refused), 700)
        for answer in refused:
            self.assertTrue(answer.startswith(b"HTTP/1.1 503 "), answer)
            self.assertIn(b"Retry-After: 1", answer)
        for path in (b"/health", b"/members"):
            wire, channel = self.connect()
            self.ask(channel, path)
            self.turns()
            self.assertIn(b"200 OK", wire.value())

    def test_bodies_that_never_end(self) -> None:
        """All unfinished bodies share one budget, and the oldest is refused first."""
        wires = []
        for _ in range(100):
            wire, channel = self.connect()
            channel.dataReceived(b"PUT /large HTTP/1.1\r\nHost: x\r\nContent-Length: 1000001\r\n\r\n")
            channel.dataReceived(b"x" * 1_000_000)
            self.assertLessEqual(self.site.admission.kept, 64 << 20)
            wires.append(wire)
        refused = [wire.value().startswith(b"HTTP/1.1 503 ") for wire in wires]
        self.assertEqual(refused, [True] * 33 + [False] * 67)
        wires[-1].protocol.dataReceived(b"x")
        self.assertIn(b"200 OK", wires[-1].value())

    def test_body_in_single_bytes(self) -> None:
        """A-11: each chunk takes 6 µs, a million of them 6 s."""
        self.post(b"Transfer-Encoding: chunked", path=b"/large", body=b"1\r\nx\r\n" * 100_000)
        self.turns(20)
        self.assert_refused(400)

    def test_request_behind_a_body_in_chunks(self) -> None:
        """Nothing is lost or out of order at the border of two pieces."""
        for size in range(8100, 8300):
            self.setUp()
            chunk = b"%x\r\n%s\r\n0\r\n\r\n" % (size, b"x" * size)
            body = chunk + b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 90\r\n\r\n" + b"y" * 90
            self.post(b"Transfer-Encoding: chunked", path=b"/large", body=body)
            self.turns(4)
            self.assertEqual(self.echo.seen, [b"x" * size, b"y" * 90])

    def test_heads_are_parsed_within_a_budget(self) -> None:
        """Each takes 1 ms here. A probe behind them waits only until they are parsed."""
        route, parsed = self.site.route, []

        def slowly(head: Head) -> Route:
            self.clock.rightNow += 0.001
            parsed.append(head)
            return route(head)

        self.site.route = slowly
        for _ in range(200):
            self.ask(self.connect()[1])
        wire, channel = self.connect()
        self.ask(channel, b"/health")
        while not wire.value():
            self.assertLessEqual(len(parsed), 10)
            parsed.clear()
            self.turns()
        self.assertLess(self.answered(), 150)

    def test_chunks_are_decoded_within_a_budget(self) -> None:
        """Each look at the clock takes 1 ms here. The body has the most places at which it could end."""
        seconds = self.clock.seconds

        def ticking() -> float:
            self.clock.rightNow += 0.001
            return seconds()

        self.patch(self.clock, "seconds", ticking)
        body = b"\r\n" * 100_000
        self.post(b"Transfer-Encoding: chunked", path=b"/large", body=b"%x\r\n%b\r\n0\r\n\r\n" % (len(body), body))
        self.assertEqual((self.echo.seen, self.wire.producerState), ([], "paused"))
        self.turns(30)
        self.assertEqual((self.echo.seen, self.wire.producerState), ([body], "producing"))

    def test_body_in_lines(self) -> None:
        """Chunks of the length of a line are decoded in pieces."""
        lines = b"14\r\n" + b"x" * 20 + b"\r\n"
        self.post(b"Transfer-Encoding: chunked", path=b"/large", body=lines * 10_000 + b"0\r\n\r\n")
        self.turns(50)
        self.assertEqual(self.echo.seen, [b"x" * 200_000])


class TargetTests(Case):
    """RFC 9112, sections 3.2 and 3.2.2: the absolute form of a target, and the Host header."""

    def ask(self, target: bytes, *headers: bytes) -> tuple[bytes, bytes | None]:
        """Return what the resource sees as the target and as the host."""
        self.send(b"GET %s HTTP/1.1" % target, *headers)
        self.assertEqual(self.status(), 200, self.wire.value())
        self.wire.clear()
        request = self.echo.requests[-1]
        self.assertEqual(request.uri.partition(b"?")[0], request.path)
        return request.uri, request.getHeader(b"host")

    def test_absolute_form(self) -> None:
        """It is served like the origin form, and its host counts, whatever the header says."""
        self.assertEqual(self.ask(b"/v1/kv/a%2Fb?x=y", b"Host: one"), (b"/v1/kv/a%2Fb?x=y", b"one"))
        for target, seen in (
            (b"http://two:8001/v1/kv/a%2Fb?x=y", (b"/v1/kv/a%2Fb?x=y", b"two:8001")),
            (b"HTTPS://two/a//b", (b"/a//b", b"two")),
            (b"http://[::1]:8001", (b"/", b"[::1]:8001")),
            (b"http://two?x=http://three/", (b"/?x=http://three/", b"two")),
        ):
            self.assertEqual(self.ask(target, b"Host: one"), seen)

    def test_limits_go_by_the_path(self) -> None:
        self.post(b"Content-Length: 101", path=b"http://x/large", body=b"x" * 101)
        self.assertEqual(self.echo.seen, [b"x" * 101])

    def test_other_forms(self) -> None:
        for target in (b"v1/kv/x", b"x:443", b"ftp://x/y", b"http:///x", b"http://user@x/y", b"http://x:y/z", b"*"):
            self.setUp()
            self.send(b"GET %s HTTP/1.1" % target, b"Host: x")
            self.assert_refused(400)

    def test_options_of_the_whole_server(self) -> None:
        """The absolute form without a path, not even a slash, stands for the asterisk (section 3.2.4)."""
        for target, seen in ((b"http://x:1", b"*"), (b"http://x/", b"/"), (b"http://x?y", b"/?y")):
            self.setUp()
            self.send(b"OPTIONS %s HTTP/1.1" % target, b"Host: x")
            self.assertEqual(self.status(), 200)
            self.assertEqual([each.uri for each in self.echo.requests], [] if seen == b"*" else [seen])

    def test_hosts(self) -> None:
        """One that is empty is valid; HTTP/1.0 knows none."""
        self.assertEqual(self.ask(b"/", b"Host:"), (b"/", b""))
        for headers in ([], [b"Host: a", b"Host: a"], [b"Host: a b"], [b"Host: http://a"], [b"Host: a/b"]):
            for target in (b"/", b"http://a/"):
                self.setUp()
                self.send(b"GET %s HTTP/1.1" % target, *headers)
                self.assert_refused(400)
        self.setUp()
        self.send(b"GET / HTTP/1.0")
        self.assertEqual(self.echo.seen, [b""])


class ConnectionHeaderTests(Case):
    """RFC 9112, section 9.6: who asks for ``close`` waits for the end of the connection."""

    def test_close_in_a_list(self) -> None:
        for headers in (
            [b"Connection: close"],
            [b"Connection: close, TE"],
            [b"Connection: TE,Close"],
            [b"Connection: TE", b"Connection: close"],
        ):
            self.setUp()
            self.send(b"GET / HTTP/1.1", b"Host: x", *headers)
            self.assertEqual(self.status(), 200)
            self.assertTrue(self.wire.disconnecting, headers)
            self.assertIn(b"Connection: close", self.wire.value())

    def test_others_stay(self) -> None:
        for headers in ([], [b"Connection: keep-alive"], [b"Connection: closed, TE"]):
            self.setUp()
            self.send(b"GET / HTTP/1.1", b"Host: x", *headers)
            self.assertFalse(self.wire.disconnecting, headers)


class EndOfInputCase(Case):
    """A client that has sent all that it wants to say may still want to hear the answer."""

    def end(self) -> None:
        """The client closes its side."""
        self.channel.readConnectionLost()

    def finish(self, body: bytes = b"late") -> None:
        request = self.echo.waiting.pop(0)
        request.setHeader(b"Content-Length", b"%d" % len(body))
        request.write(body)
        request.finish()
        self.turns(3)

    def assert_over(self) -> None:
        self.assertTrue(self.wire.disconnecting)
        self.assert_no_timers()
        self.assertEqual(self.site.connections, 0)


class EndOfInputTests(EndOfInputCase):
    def test_answer_under_way(self) -> None:
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.end()
        self.clock.advance(9.9)
        self.assertFalse(self.wire.disconnecting)
        self.finish()
        self.assertTrue(self.wire.value().endswith(b"late"))
        self.assert_over()

    def test_answers_to_all_that_was_asked(self) -> None:
        for _ in range(3):
            self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.post(b"Content-Length: 1", body=b"4")
        self.post(b"Content-Length: 1", body=b"5")
        self.channel.dataReceived(b"GET /cut-off HTTP/1.1\r\nHo")
        self.end()
        for n in range(3):
            self.assertFalse(self.wire.disconnecting)
            self.finish(b"answer %d" % n)
        self.assertEqual(
            re.findall(b"answer [0-9]|<[0-9]>", self.wire.value()),
            [b"answer 0", b"answer 1", b"answer 2", b"<4>", b"<5>"],
        )
        self.assert_over()

    def test_not_for_ever(self) -> None:
        """Who has gone for good looks the same until something is sent."""
        lost: list[Failure] = []
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        _ = self.echo.waiting[0].notifyFinish().addErrback(lost.append)
        self.end()
        self.clock.advance(9.9)
        self.end()  # a socket that is read again says it again
        self.assertEqual(lost, [])
        self.clock.advance(0.1)
        self.assertEqual(len(lost), 1)
        self.assert_over()

    def test_nothing_asked(self) -> None:
        """An idle connection is over, and so is a request that can never become whole."""
        for begun in (b"", b"GET / HTTP/1.1\r\nHo", b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nabc"):
            self.setUp()
            self.channel.dataReceived(begun)
            self.end()
            self.assert_over()
        self.setUp()
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.end()
        self.assert_over()

    def test_refused(self) -> None:
        """Nothing is left to read for the sake of the answer."""
        self.post(b"Content-Length: 999")
        self.end()
        self.assertEqual(self.status(), 413)
        self.assert_over()

    def test_refused_at_last(self) -> None:
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.post(b"Content-Length: 999")
        self.end()
        self.finish()
        self.assertIn(b"late", self.wire.value())
        self.assertIn(b"HTTP/1.1 413 ", self.wire.value())
        self.assert_over()


class EndOfStreamTests(EndOfInputCase):
    def test_stream(self) -> None:
        """An answer that is under way and does not say how long it is has no end."""
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.echo.waiting[0].write(b"first")
        self.end()
        self.assert_over()

    def test_stream_that_begins_afterwards(self) -> None:
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.end()
        self.echo.waiting[0].write(b"first")
        self.clock.advance(0)
        self.assert_over()

    def test_answer_without_a_length(self) -> None:
        """It is whole as soon as it begins: no stream."""
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.end()
        request = self.echo.waiting.pop()
        request.write(b"all")
        request.finish()
        self.assertIn(b"3\r\nall\r\n0\r\n\r\n", self.wire.value())
        self.clock.advance(0)
        self.assert_over()


class SmugglingTests(Case):
    """Where a proxy could see the end of a request elsewhere, the request is refused, and nothing after it is read."""

    HIDDEN = b"GET /hidden HTTP/1.1\r\nHost: x\r\n\r\n"
    CHUNKED = b"Transfer-Encoding: chunked"

    def test_heads(self) -> None:
        for lines in (
            b"Transfer-Encoding: chunked\r\nTransfer-Encoding: chunked-false",  # CVE-2020-8287
            b"Content-Length : 5",  # CVE-2021-22959
            b"Transfer-Encoding: chunkedchunked",  # CVE-2022-32213
            b"X: y\nTransfer-Encoding: chunked",  # CVE-2022-32214
            b"Transfer-Encoding: chunked\r\n , identity",  # CVE-2022-32215
            b"X:\nTransfer-Encoding: chunked",  # CVE-2022-35256
            b"X:\rTransfer-Encoding: chunked",  # CVE-2023-30589
            b"X: y\r\n Content-Length: 5",  # CVE-2024-27982
            b"Content-Length: 5\r\n\rX",  # CVE-2025-23167
            b"Transfer-Encoding: gzip, chunked",
            b"Transfer-Encoding: ,chunked",
            b"Transfer-Encoding: identity\r\nContent-Length: 5",
            b"Transfer-Encoding:\r\nContent-Length: 5",
            b"Connection: upgrade\r\nUpgrade: h2c\r\nTransfer-Encoding: chunked\r\nContent-Length: 5",
            b"Connection: upgrade\r\nUpgrade: h2c\r\nTransfer-Encoding: gzip",
        ):
            self.setUp()
            self.send(b"GET / HTTP/1.1", b"Host: x", lines, body=b"0\r\n\r\n" + self.HIDDEN)
            self.assert_refused(400)

    def test_chunks_in_http_1_0(self) -> None:
        self.send(b"POST / HTTP/1.0", self.CHUNKED, body=b"0\r\n\r\n")
        self.assert_refused(400)

    def test_chunks(self) -> None:
        for chunks in (
            b"2;\nxx\r\nab\r\n0\r\n\r\n",  # CVE-2021-22960
            b'2;a="\r\n"\r\nab\r\n0\r\n\r\n',
            b"2\nab\r\n0\r\n\r\n",
            b"2\r\nab\n0\r\n\r\n",
            b"2\r\nabXX0\r\n\r\n",
            b"2 \r\nab\r\n0\r\n\r\n",
            b"+2\r\nab\r\n0\r\n\r\n",
            b"0\r\n\n",
            b"0\r\n",
            b"1;" + b"x" * 20_000,  # CVE-2024-22019
            b"0" * 20_000,
            b"0\r\n" + b"X: y\r\n" * 4000,
        ):
            self.setUp()
            self.post(self.CHUNKED, body=chunks + self.HIDDEN)
            self.assert_refused(400)

    def test_offer_of_an_upgrade(self) -> None:
        """Java's client and ``curl --http2`` send it. httptools would drop the body, or take it for a request."""
        size = len(self.HIDDEN)
        for framing, body in (
            (b"Content-Length: %d" % size, self.HIDDEN),
            (self.CHUNKED, b"%x\r\n%b\r\n0\r\n\r\n" % (size, self.HIDDEN)),
        ):
            self.post(b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", framing, body=body)
        self.assertEqual(self.echo.seen, [self.HIDDEN] * 2)

    def test_trailers_are_not_headers(self) -> None:
        self.post(self.CHUNKED, body=b"0\r\nAuthorization: late\r\nConnection: close\r\n\r\n")
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.assertEqual([request.getHeader(b"authorization") for request in self.echo.requests], [None, None])

    @given(
        st.lists(st.tuples(st.booleans(), st.lists(_TRICKY, max_size=3), st.booleans()), min_size=1, max_size=4),
        st.lists(st.integers(1, 40), min_size=1),
    )
    def test_any_packets(self, requests: list[tuple[bool, list[bytes], bool]], sizes: list[int]) -> None:
        """Requests end in the same places, whatever their bodies contain and however they are cut."""
        self.setUp()
        data = b""
        for chunked, parts, trailer in requests:
            body = b"".join(parts)
            if chunked:
                body = b"".join(b"%x;a=b\r\n%b\r\n" % (len(part), part) for part in parts)
                body += b"0\r\nX: y\r\n\r\n" if trailer else b"0\r\n\r\n"
            framing = self.CHUNKED if chunked else b"Content-Length: %d" % len(body)
            data += b"POST /large HTTP/1.1\r\nHost: x\r\n%b\r\n\r\n%b" % (framing, body)
        packets = BytesIO(data)
        for size in cycle(sizes):
            if not (packet := packets.read(size)):
                break
            self.channel.dataReceived(packet)
        self.turns(5)
        self.assertEqual(self.echo.seen, [b"".join(parts) for _, parts, _ in requests])


class ResponseTests(Case):
    """What resources of twisted.web rely on."""

    def start(self) -> tuple[Reader, Any]:
        wire, channel = self.connect(Reader())
        channel.dataReceived(b"GET /wait?a=b HTTP/1.1\r\nHost: x\r\nCookie: c=d\r\nX: 1\r\nx: 2 \r\n\r\n")
        return wire, self.echo.waiting.pop()

    def test_request(self) -> None:
        wire, request = self.start()
        self.assertEqual((request.args, request.getCookie(b"c")), ({b"a": [b"b"]}, b"d"))
        self.assertEqual(request.requestHeaders.getRawHeaders(b"x"), [b"1", b"2"])
        self.assertEqual((request.getClientAddress(), request.getHost()), (wire.getPeer(), wire.getHost()))
        self.assertFalse(request.isSecure())

    def test_stream(self) -> None:
        """Each write is one chunk, no timeout ends it, and it goes at the client's pace until the client leaves."""
        wire, request = self.start()
        producer = StringTransport()  # it remembers what it was told
        request.registerProducer(producer, True)
        ended = request.notifyFinish()
        request.write(b"one")
        self.clock.advance(100_000)
        request.write(b"two")
        self.assertTrue(wire.value().endswith(b"\r\n\r\n3\r\none\r\n3\r\ntwo\r\n"))
        request.write(bytes(70_000))
        self.assertEqual(producer.producerState, "paused")
        self.assertGreater(self.site.admission.kept, 70_000)
        wire.read()
        self.assertEqual((producer.producerState, self.site.admission.kept), ("producing", 0))
        wire.loseConnection()
        self.assertEqual(producer.producerState, "stopped")
        self.failureResultOf(ended, ConnectionDone)

    def test_pull_producer(self) -> None:
        """As that of a static file. It is not asked for more while the client does not read."""
        wire, request = self.start()
        request.setHeader(b"Content-Length", b"1000000")
        sent = FileSender().beginFileTransfer(BytesIO(b"x" * 1_000_000), request)
        _ = sent.addCallback(lambda _: request.finish())
        received = b""
        while not request.finished:
            self.turns(20)
            self.assertLess(len(wire.value()), 100_000)
            received += wire.value()
            wire.read()
        self.assertEqual(received.partition(b"\r\n\r\n")[2], b"x" * 1_000_000)

    def test_exception_before_the_response(self) -> None:
        self.patch(self.echo, "render", lambda _: 1 / 0)
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.assertEqual((self.status(), self.wire.disconnecting), (500, False))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_exception_during_the_response(self) -> None:
        """The client must not get the last chunk, which says that the response is complete."""
        self.patch(self.echo, "render", lambda request: request.write(b"part") or 1 / 0)
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.assertTrue(self.wire.value().endswith(b"4\r\npart\r\n"))
        self.assertTrue(self.wire.disconnecting)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_exception_in_the_route(self) -> None:
        self.patch(self.site, "route", lambda _: 1 / 0)
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.assertEqual((self.wire.disconnecting, self.site.connections), (True, 0))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_site_that_stops(self) -> None:
        """Also a response to an earlier request closes its connection, and says so."""
        wire, request = self.start()
        self.site.stopFactory()
        request.finish()
        self.assertIn(b"Connection: close", wire.value())
        self.assertTrue(wire.disconnecting)


class Socket(Wire):
    """Notes the options that are set."""

    def __init__(self) -> None:
        super().__init__()
        self.options: list[tuple[int, int, int]] = []

    def getHandle(self) -> "Socket":
        return self

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self.options.append((level, option, value))


class AcknowledgementTests(Case):
    """A client that sends head and body in two packets waits for the acknowledgement of the first."""

    def test_only_incomplete_requests_are_acknowledged_at_once(self) -> None:
        self.patch(_server, "socket", SimpleNamespace(IPPROTO_TCP=6, TCP_QUICKACK=12))
        for with_tls in (False, True):
            tcp = Socket()
            wire: Any = Wire() if with_tls else tcp
            if with_tls:
                wire.transport = tcp
            self.wire, self.channel = self.connect(wire)
            for number in (1, 2):  # the kernel forgets the option
                self.post(b"Content-Length: 1")
                self.assertEqual(tcp.options, [(6, 12, 1)] * number)
                self.channel.dataReceived(b"x")
                self.post(b"Content-Length: 1", body=b"x")
                self.assertEqual(len(tcp.options), number)

    def test_system_without_the_option(self) -> None:
        self.patch(_server, "socket", SimpleNamespace(IPPROTO_TCP=6))
        self.wire, self.channel = self.connect(Socket())
        self.post(b"Content-Length: 1")
        self.channel.dataReceived(b"x")
        self.assertEqual(self.status(), 200)


class UnbufferedTests(Case):
    """A complete response goes to a plain socket at once, but never past what the transport still has."""

    direct = True

    def setUp(self) -> None:
        super().setUp()
        with socket.create_server(("127.0.0.1", 0)) as listener:
            self.client = socket.create_connection(listener.getsockname(), 10)
            accepted, address = listener.accept()
        self.addCleanup(self.client.close)
        self.addCleanup(accepted.close)
        self.channel = self.site.buildProtocol(None)
        reactor: Any = MemoryReactor()  # it never calls doWrite
        self.transport = tcp.Server(
            accepted, self.channel, address, tcp.Port(0, self.site, reactor=reactor), 0, reactor
        )
        self.channel.makeConnection(self.transport)

    def receive_all(self) -> bytes:
        received = b""
        while len(received) < self.site.sent:
            self.transport.doWrite()
            self.turns()
            received += self.client.recv(1 << 20)
        return received

    def test_at_once(self) -> None:
        self.post(b"Content-Length: 1", body=b"a")
        self.assertTrue(self.client.recv(1000).endswith(b"<a>"))

    def test_behind_a_buffered_response(self) -> None:
        for direct, body in ((False, b"a"), (True, b"b")):
            self.direct = direct
            self.post(b"Content-Length: 1", body=body)
        self.assertEqual(re.findall(b"<.>", self.receive_all()), [b"<a>", b"<b>"])

    def test_behind_the_rest_of_a_large_response(self) -> None:
        large = b"a" * (self.transport.SEND_LIMIT + 100)
        self.post(b"Content-Length: %d" % len(large), path=b"/large", body=large)
        self.post(b"Content-Length: 1", body=b"b")
        received = self.receive_all()
        self.assertTrue(re.findall(b"<(.*?)>", received) == [large, b"b"])
        self.assertEqual(self.site.sent, len(received))


class DirectBodyTests(BodyTests):
    direct = True


class DirectUnauthenticatedTests(UnauthenticatedTests):
    direct = True


class DirectFriendlyTests(FriendlyTests):
    direct = True


class DirectSyntaxTests(SyntaxTests):
    direct = True


class DirectDeadlineTests(DeadlineTests):
    direct = True


class DirectConnectionTests(ConnectionTests):
    direct = True


class DirectOverloadTests(OverloadTests):
    direct = True


class DirectTargetTests(TargetTests):
    direct = True


class DirectConnectionHeaderTests(ConnectionHeaderTests):
    direct = True


class DirectEndOfInputTests(EndOfInputTests):
    direct = True


class Shouter(Protocol):
    """Sends everything at once, and keeps what comes until the end."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.received = b""
        self.done: Deferred[bytes] = Deferred()

    def connectionMade(self) -> None:
        assert self.transport is not None
        self.transport.write(self.data)

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.done.callback(self.received)


class SocketTests(TestCase):
    """Over real sockets: a client that is still sending gets to read the answer."""

    def setUp(self) -> None:
        from twisted.internet import reactor

        # Twisted's own declarations do not let a site listen.
        self.reactor: Any = cast(Any, reactor)
        self.echo = Echo()
        limits = SiteLimits(body=1000, linger_timeout=0.05)
        self.site = limited_site(self.echo, limits=limits, reactor=self.reactor)
        self.port = self.reactor.listenTCP(0, self.site, interface="127.0.0.1")
        self.addCleanup(self.port.stopListening)

    def shout(self, data: bytes) -> Deferred[bytes]:
        shouter = Shouter(data)
        factory: Any = ClientFactory()
        factory.buildProtocol = lambda _address: shouter
        factory.noisy = False
        self.reactor.connectTCP("127.0.0.1", self.port.getHost().port, factory)
        return shouter.done

    async def test_declared_body(self) -> None:
        """A-10"""
        head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 3000000\r\n\r\n"
        received = await self.shout(head + b"x" * 3_000_000)
        self.assertTrue(received.startswith(b"HTTP/1.1 413 "), received)
        self.assertEqual(self.echo.seen, [])

    async def test_chunks(self) -> None:
        """A-11"""
        head = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        received = await self.shout(head + b"3E8\r\n" + b"x" * 1000 + b"\r\n1\r\nx" * 2)
        self.assertTrue(received.startswith(b"HTTP/1.1 413 "), received)
        self.assertEqual(self.echo.seen, [])
