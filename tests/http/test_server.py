"""Tests for the HTTP/1.1 server: limits on incoming requests, and flow control of responses."""

import re
import socket
from io import BytesIO
from itertools import cycle
from types import SimpleNamespace
from typing import Any, ClassVar, cast

import pytest
from hypothesis import given
from hypothesis import strategies as st
from twisted.internet import tcp
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionDone
from twisted.internet.interfaces import IHalfCloseableProtocol
from twisted.internet.protocol import ClientFactory, Protocol, connectionDone
from twisted.internet.testing import MemoryReactor, StringTransport
from twisted.logger import capturedLogs
from twisted.protocols.basic import FileSender
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase, TestCase
from twisted.web.server import Request
from twisted.web.test.requesthelper import DummyRequest
from zope.interface import implementer

from tests.kits.web.site import ClosingTransport, Echo, SiteTestCase
from zlayer_consensus._http import Head, HttpRefusal, HttpResponse, Route, SiteLimits, _server, limited_site
from zlayer_consensus._http._parser import RequestParser
from zlayer_consensus._http._server import State

_TRICKY = st.sampled_from([b"x", b"\n", b"\r\n", b"\r\n\r\n", b"0\r\n\r\n", b"\r\n0\r\n\r\nGET / HTTP/1.1\r\n\r\n"])


class BodyTests(SiteTestCase):
    """The server limits the size of request bodies, here to 100 bytes unless the route allows more."""

    def test_bodies_within_the_limit_are_served(self) -> None:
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

    def test_tls_handshake_on_plain_port_is_refused_immediately(self) -> None:
        """The client should not have to wait for a timeout to learn that the port does not use TLS."""
        self.channel.dataReceived(b"\x16\x03\x01\x02\x00\x01\x00\x01\xfc\x03\x03")
        self.assert_refused(400)

    def test_content_length_over_the_limit_is_refused_before_the_body(self) -> None:
        """The server decides from the header alone, so it never has to buffer an oversized body (A-10)."""
        self.post(b"Content-Length: 101")
        self.assert_refused(413)

    def test_oversized_request_does_not_get_100_continue(self) -> None:
        """By default, twisted.web would invite the client to send the body (A-10)."""
        self.post(b"Content-Length: 101", b"Expect: 100-continue")
        self.assertNotIn(b"100 Continue", self.wire.value())
        self.assert_refused(413)

    def test_request_within_the_limit_gets_100_continue(self) -> None:
        self.post(b"Content-Length: 3", b"Expect: 100-continue")
        self.assertEqual(self.wire.value(), b"HTTP/1.1 100 Continue\r\n\r\n")
        self.channel.dataReceived(b"abc")
        self.assertEqual(self.echo.seen, [b"abc"])

    def test_body_limit_also_applies_to_get(self) -> None:
        """A request with any method can carry a body (A-10)."""
        self.send(b"GET / HTTP/1.1", b"Host: x", b"Content-Length: 101")
        self.assert_refused(413)

    def test_route_can_have_a_larger_body_limit(self) -> None:
        self.post(b"Content-Length: 101", path=b"/large?x=y", body=b"x" * 101)
        self.assertEqual(self.echo.seen, [b"x" * 101])

    def test_chunked_body_over_the_limit_is_refused(self) -> None:
        """The limit applies to the sum of all chunks, and data after the refusal is discarded (A-11)."""
        self.post(b"Transfer-Encoding: chunked")
        for _ in range(100):
            self.channel.dataReceived(b"1\r\nx\r\n")
        self.assertEqual(self.wire.value(), b"")
        self.channel.dataReceived(b"1\r\nx\r\n" * 50)
        self.assertEqual(self.status(), 413)
        self.channel.dataReceived(b"0\r\n\r\nGET / HTTP/1.1\r\nHost: x\r\n\r\n")
        self.assert_refused(413)

    def test_enormous_chunk_size_is_refused(self) -> None:
        """The largest 64-bit chunk size gets 413, and a size that does not fit in 64 bits gets 400 (A-11)."""
        self.post(b"Transfer-Encoding: chunked", body=b"F" * 16 + b"\r\n" + b"x" * 101)
        self.assert_refused(413)
        self.setUp()
        self.post(b"Transfer-Encoding: chunked", body=b"1" + b"0" * 16 + b"\r\n")  # it would wrap around to 0
        self.assert_refused(400)

    def test_oversized_request_in_one_packet_is_refused(self) -> None:
        self.post(b"Content-Length: 101", body=b"x" * 101 + b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
        self.assert_refused(413)

    def test_flood_after_a_refusal_closes_the_connection(self) -> None:
        self.post(b"Content-Length: 999999999")
        for _ in range(5):
            self.assertFalse(self.wire.disconnecting)
            self.channel.dataReceived(b"x" * (1 << 20))
        self.assertTrue(self.wire.disconnecting)
        self.assert_no_timers()

    def test_large_bodies_arrive_complete(self) -> None:
        for size in (100_000, (4 << 20) + 1):
            self.post(b"Content-Length: %d" % size, path=b"/large", body=b"x" * size)
            self.assertEqual(len(self.echo.seen.pop()), size)
            self.wire.clear()

    def test_form_bodies_reach_the_resource_unparsed(self) -> None:
        self.post(b"Content-Type: application/x-www-form-urlencoded", b"Content-Length: 3", body=b"a=b")
        self.wire.clear()
        self.post(b"Content-Type: multipart/form-data; boundary=x", b"Content-Length: 3", body=b"--x")
        self.assertEqual(self.echo.seen, [b"a=b", b"--x"])
        self.assertEqual(self.echo.form_fields, 0)

    def test_disconnect_during_the_body_releases_all_resources(self) -> None:
        """No buffer, connection or timer may be left behind (A-17)."""
        self.post(b"Content-Length: 5000", path=b"/large", body=b"x")
        self.channel.dataReceived(b"y" * 4000)
        self.assertGreater(self.site.admission.kept, 4000)
        self.wire.loseConnection()
        self.assertEqual((self.site.admission.kept, self.site.connections, self.echo.seen), (0, 0, []))
        self.assert_no_timers()


class UnauthenticatedTests(SiteTestCase):
    """An unauthorized request is refused before its body is read (A-01)."""

    def setUp(self) -> None:
        super().setUp()
        self.heads: list[Head] = []

    def route(self, head: Head) -> Route:
        self.heads.append(head)
        route = super().route(head)
        if head.header(b"name") == b"alice":
            return route
        return route._replace(refuse=lambda: HttpResponse(401, b"Why: unknown\r\n", b"go away"))

    def test_unauthenticated_body_is_neither_requested_nor_buffered(self) -> None:
        """The server sends no ``100 Continue``, and drops the part of the body that arrived with the head."""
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

    def test_unauthenticated_request_with_expect_and_body_is_refused(self) -> None:
        """A client may send ``Expect: 100-continue`` and then not wait."""
        self.post(b"Content-Length: 3", b"Expect: 100-continue", body=b"abc")
        self.assert_refused(401)

    def test_authenticated_request_gets_100_continue(self) -> None:
        self.post(b"Name: alice", b"Content-Length: 3", b"Expect: 100-continue")
        self.assertEqual(self.wire.value(), b"HTTP/1.1 100 Continue\r\n\r\n")
        self.channel.dataReceived(b"abc")
        self.assertEqual(self.echo.seen, [b"abc"])

    def test_refusal_of_a_complete_request_keeps_the_connection_open(self) -> None:
        self.post(b"Content-Length: 3", body=b"abc")
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.post(b"Name: alice", b"Content-Length: 3", body=b"def")
        self.assertEqual(re.findall(rb"HTTP/1.1 (...)", self.wire.value()), [b"401", b"401", b"200"])
        self.assertEqual(self.echo.seen, [b"def"])


class ClientListenerTests(SiteTestCase):
    """The site, configured as it is for the client listener."""

    limits: ClassVar = {"body": 10}

    def test_post_without_content_length_has_an_empty_body(self) -> None:
        self.post()
        self.assertEqual(self.echo.seen, [b""])

    def test_refusals_use_the_error_format_of_the_application(self) -> None:
        def render_error(error: BaseException | None, head: Head | None) -> HttpResponse:
            assert isinstance(error, HttpRefusal) and head is not None and head.method == b"POST"
            return HttpResponse(error.status, b"Content-Type: application/json\r\n", b'{"status": %d}' % error.status)

        self.site.render_error = render_error
        self.post(b"Content-Length: 11")
        self.assertIn(b"application/json", self.wire.value())
        self.assertTrue(self.wire.value().endswith(b'{"status": 413}'))
        self.assert_refused(413)


class SyntaxTests(SiteTestCase):
    """Invalid HTTP is refused with 400, and the data after it is ignored (A-13)."""

    def test_malformed_content_length_is_refused(self) -> None:
        for bad in (b"1" * 5000, b"0" * 4400 + b"1", b"+5", b"-1", b"5,5", b"", b"5 5", b"0x5", b"1e3", b"\xb2"):
            self.setUp()
            self.post(b"Content-Length: " + bad, body=b"hello")
            self.assert_refused(400)

    def test_conflicting_framing_headers_are_refused(self) -> None:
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

    def test_malformed_requests_are_refused(self) -> None:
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

    def test_oversized_head_is_refused_with_431(self) -> None:
        for rest in (b"X: " + b"y" * 20_000, b"X: %s\r\n" % (b"y" * 8000) * 3 + b"\r\n", b"X" * 257 + b": y\r\n\r\n"):
            self.setUp()
            self.channel.dataReceived(b"GET / HTTP/1.1\r\nHost: x\r\n" + rest)
            self.assert_refused(431)

    def test_empty_lines_between_requests_are_ignored(self) -> None:
        """Empty lines neither start a request nor reset the idle timeout."""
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

    def test_pipelined_requests_are_answered_in_order(self) -> None:
        """HTTP/1.1 matches responses to requests only by their order (A-16)."""
        for n in range(100):
            self.post(b"Content-Length: 3", body=b"%03d" % n)
        responses = [part for part in self.wire.value().split(b"HTTP/1.1 200 OK") if part]
        self.assertEqual([response[-5:] for response in responses], [b"<%03d>" % n for n in range(100)])

    def test_refusal_of_pipelined_request_waits_for_the_earlier_response(self) -> None:
        """The client would match a refusal that was sent early to the wrong request (A-16)."""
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

    def test_more_than_1000_query_parameters_or_cookies_are_refused(self) -> None:
        for head in (b"GET /?%b HTTP/1.1", b"GET / HTTP/1.1\r\nCookie: %b"):
            for separator in (b";", b"a=&")[: 1 + (b"?" in head)]:
                for count, status in ((1000, 200), (1001, 400)):
                    self.wire, self.channel = self.connect()
                    self.send(head % (separator * count), b"Host: x")
                    self.assertEqual(self.status(), status, head)


class DeadlineTests(SiteTestCase):
    """Deadlines are absolute, so a client cannot extend them by sending a byte now and then (A-14)."""

    limits: ClassVar = {"headers_timeout": 10.0, "body_timeout": 30.0, "body_rate": 10, "idle_timeout": 75.0}

    def trickle(self, data: bytes, every: float, total: float) -> None:
        for at in range(int(total / every)):
            if self.wire.disconnecting or self.channel.state is State.REFUSED:
                return
            self.channel.dataReceived(data[at : at + 1])
            self.clock.advance(every)

    def test_unused_connection_is_closed_without_a_response(self) -> None:
        """Browsers open spare connections, and that is not an error."""
        self.clock.advance(9.9)
        self.assertFalse(self.wire.disconnecting)
        self.clock.advance(0.2)
        self.assertTrue(self.wire.disconnecting)
        self.assertEqual(self.wire.value(), b"")

    def test_slowly_sent_headers_time_out(self) -> None:
        self.trickle(b"GET / HTTP/1.1\r\nHost: x\r\nX: " + b"y" * 1000, 5, 100)
        self.assertLess(self.clock.seconds(), 11)
        self.assert_refused(408)

    def test_endless_headers_time_out(self) -> None:
        self.channel.dataReceived(b"GET / HTTP/1.1\r\n")
        for _ in range(20):
            if self.channel.state is not State.REFUSED:
                self.channel.dataReceived(b"X: y\r\n")
                self.clock.advance(1)
        self.assertEqual(self.clock.seconds(), 10)
        self.assert_refused(408)

    def test_body_timeout_grows_with_the_content_length(self) -> None:
        """The timeout for 100 bytes is 40 s: a base of 30 s, plus 10 s at the minimum rate of 10 bytes per second."""
        self.post(b"Content-Length: 100")
        self.trickle(b"x" * 99, 0.9, 39.7)
        self.assertEqual(self.wire.value(), b"")
        self.clock.advance(1)
        self.assert_refused(408)

    def test_stalled_chunked_body_times_out(self) -> None:
        """A chunked body declares no length, so only the base timeout of 30 s applies (A-11)."""
        self.post(b"Transfer-Encoding: chunked", body=b"5\r\nab")
        self.clock.advance(30)
        self.assert_refused(408)

    def test_request_sent_byte_by_byte_before_the_deadline_is_served(self) -> None:
        for byte in b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 3\r\n\r\nabc":
            self.channel.dataReceived(bytes([byte]))
            self.clock.advance(0.1)
        self.assertEqual(self.echo.seen, [b"abc"])
        self.assertEqual(self.status(), 200)

    def test_second_request_gets_a_new_deadline(self) -> None:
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

    def test_client_that_ignores_the_close_is_aborted_without_logging(self) -> None:
        """Closing TLS needs the client's cooperation. A client that withholds it must not be able to fill the log."""
        self.patch(self.wire, "loseConnection", lambda: None)
        self.patch(self.wire, "abortConnection", lambda: ClosingTransport.loseConnection(self.wire))
        with capturedLogs() as events:
            self.clock.pump([10, 2, 15])
        self.assertTrue(self.wire.disconnecting)
        self.assertEqual(events, [])

    def test_idle_timeout_starts_only_after_the_response(self) -> None:
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.clock.advance(1000)
        self.echo.waiting[0].finish()
        self.clock.advance(74)
        self.assertFalse(self.wire.disconnecting)
        self.clock.advance(1)
        self.assertTrue(self.wire.disconnecting)
        self.assert_no_timers()

    def test_complete_request_starts_no_timer(self) -> None:
        """Creating a timer for each request would cost more than parsing it."""
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.clock.advance(20)
        timers = self.clock.getDelayedCalls()[:]
        self.post(b"Content-Length: 3", body=b"abc")
        self.turns()
        self.assertEqual(self.clock.getDelayedCalls(), timers)


class ConnectionTests(SiteTestCase):
    """The number of connections is limited, and active connections are evicted last (A-15)."""

    limits: ClassVar = {"connections": 5}

    def send_request(self, channel: Any) -> None:
        channel.dataReceived(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")

    def test_unused_connections_are_evicted_before_used_ones(self) -> None:
        self.send_request(self.channel)
        unused = [self.connect() for _ in range(2000)]
        self.assertFalse(self.wire.disconnecting)
        self.assertEqual([wire.disconnecting for wire, _ in unused].count(False), 4)
        self.assertFalse(unused[-1][0].disconnecting)
        self.send_request(self.channel)
        self.assertEqual(self.wire.value().count(b"200 OK"), 2)
        self.assertLessEqual(len(self.clock.getDelayedCalls()), 10)

    def test_longest_idle_connection_is_evicted_for_a_new_one(self) -> None:
        others = [self.connect() for _ in range(4)]
        for _, channel in others:
            self.send_request(channel)
        self.send_request(self.channel)
        self.send_request(others[0][1])
        new_wire, _ = self.connect()
        self.assertFalse(new_wire.disconnecting)
        self.assertEqual([wire.disconnecting for wire, _ in others], [False, True, False, False])
        self.assertFalse(self.wire.disconnecting)

    def test_connection_with_request_in_progress_is_never_evicted(self) -> None:
        for _ in range(4):
            _, channel = self.connect()
            channel.dataReceived(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n")
        self.channel.dataReceived(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n")
        self.assertIs(self.connect()[1], None)
        self.assertFalse(self.wire.disconnecting)

    def test_client_that_fills_all_connection_slots_does_not_lock_out_other_clients(self) -> None:
        """The server makes room by evicting one of that client's connections whose request is still queued."""
        while not self.site.admission.budget.over:
            self.clock.rightNow += 1
        busy = [(self.wire, self.channel), *(self.connect() for _ in range(4))]
        for _, channel in busy:
            self.send_request(channel)
        self.assertIs(self.connect()[1], None)
        wires = [self.connect(host=f"192.0.2.{number}")[0] for number in (2, 3, 4)]
        self.assertEqual([wire.disconnecting for wire, _ in busy], [True, False, False, False, False])
        self.assertEqual(
            [wire.disconnecting for wire in wires], [True, True, False], "idle connections are evicted first"
        )
        self.turns(6)
        self.assertEqual([wire.value()[9:12] for wire, _ in busy], [b"", *[b"200"] * 4])

    def test_reaching_the_connection_limit_is_logged_once(self) -> None:
        for _ in range(2):
            with capturedLogs() as events:
                wires = [self.connect()[0] for _ in range(20)]
            warnings = [event for event in events if "is reached" in event["log_format"]]
            self.assertEqual([(event["limit"], event["clients"]) for event in warnings], [(5, "clients")])
            for wire in wires:
                wire.loseConnection()

    def test_closed_connections_free_their_slots(self) -> None:
        for _ in range(50):
            wire, channel = self.connect()
            channel.dataReceived(b"GET /wait HTTP/1.1\r\nHost: x\r\n\r\n")
            wire.loseConnection()
        self.assertFalse(self.wire.disconnecting)


class SlowReaderTransport(ClosingTransport):
    """A transport that, like a socket, pauses its producer while more than 64 KiB are unread."""

    def write(self, data: bytes) -> None:
        super().write(data)
        if len(self.value()) > 65_536:
            self.protocol.pauseProducing()

    def read(self) -> None:
        """Read everything."""
        self.clear()
        self.protocol.resumeProducing()


class OverloadTests(SiteTestCase):
    """Each request advances the clock by 4 ms, so a 10 ms turn of the event loop serves three requests."""

    limits: ClassVar = {"connections": 400, "reserved": 100}

    def setUp(self) -> None:
        super().setUp()
        render = self.echo.render

        def slowly(request: Request) -> bytes | int:
            self.clock.rightNow += 0.004
            response = render(request)
            return response if request.path != b"/page" else b"x" * 1_000_000

        self.echo.render = slowly  # type: ignore[method-assign]

    def get(self, channel: Any, path: bytes = b"/", times: int = 1) -> None:
        channel.dataReceived(b"GET %s HTTP/1.1\r\nHost: x\r\n\r\n" % path * times)

    def response_count(self) -> int:
        return len(self.echo.seen)

    def test_connection_is_served_one_request_per_reactor_turn(self) -> None:
        self.get(self.channel, times=1000)
        for number in range(1, 1001):
            self.assertEqual(self.response_count(), number)
            self.turns()
        self.assertEqual(self.response_count(), 1000)
        self.assertEqual(self.wire.value().count(b"200 OK"), 1000)
        self.assertEqual(self.site.admission.kept, 0)

    def test_client_that_does_not_read_is_paused(self) -> None:
        """The next request is neither read nor served until the previous response has been sent."""
        wire, channel = self.connect(SlowReaderTransport())
        self.get(channel, b"/page", times=1000)
        self.turns(50)
        self.assertEqual(self.response_count(), 1)
        self.assertEqual(wire.producerState, "paused")
        self.assertLess(self.site.admission.kept, 1_100_000)
        wire.read()
        self.turns(50)
        self.assertEqual(self.response_count(), 2)
        self.assertLess(len(wire.value()), 1_001_000)

    def test_unread_responses_stay_within_the_memory_limit(self) -> None:
        """The client that has not read for the longest time is disconnected first."""
        wires = [self.connect(SlowReaderTransport())[0] for _ in range(100)]
        for wire in wires:
            self.get(wire.protocol, b"/page")
            self.turns()
            self.assertLessEqual(self.site.admission.kept, 64 << 20)
        cut = [wire.disconnecting for wire in wires]
        self.assertEqual(cut, sorted(cut, reverse=True))
        self.assertGreater(cut.count(False), 60)

    def test_requests_served_per_reactor_turn_are_limited_by_a_time_budget(self) -> None:
        channels = [self.connect()[1] for _ in range(300)]
        for channel in channels:
            self.get(channel)
        for number in range(1, 101):
            self.assertEqual(self.response_count(), 3 * number)
            self.turns()
        self.assertEqual(self.site._busy, {})

    def test_complete_request_does_not_time_out_while_it_waits_in_the_queue(self) -> None:
        channels = [self.connect()[1] for _ in range(10)]
        for channel in channels:
            self.get(channel)
        self.clock.rightNow += 60.0
        self.turns(10)
        self.assertEqual(self.response_count(), 10)

    def test_probes_and_administration_are_served_first(self) -> None:
        for _ in range(290):
            self.get(self.connect()[1])
        for path in (b"/health", b"/members"):
            wire, channel = self.connect()
            self.get(channel, path)
            self.turns()
            self.assertIn(b"200 OK", wire.value())
        self.assertLess(self.response_count(), 20)

    @pytest.mark.slow
    def test_waiting_requests_leave_slots_for_probes_and_administration(self) -> None:
        """An operator must be able to reach the node even while many reads are waiting for a quorum."""
        wires = []
        for _ in range(1000):
            wire, channel = self.connect()
            self.get(channel, b"/wait")
            self.turns()
            wires.append(wire)
        self.assertEqual(len(self.echo.waiting), 300)
        refused = [wire.value() for wire in wires if wire.value()]
        self.assertEqual(len(refused), 700)
        for response in refused:
            self.assertTrue(response.startswith(b"HTTP/1.1 503 "), response)
            self.assertIn(b"Retry-After: 1", response)
        for path in (b"/health", b"/members"):
            wire, channel = self.connect()
            self.get(channel, path)
            self.turns()
            self.assertIn(b"200 OK", wire.value())

    def test_oldest_unfinished_bodies_get_503_when_their_total_exceeds_the_memory_limit(self) -> None:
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

    def test_long_body_in_one_byte_chunks_is_refused(self) -> None:
        """Each chunk takes 6 µs to decode, so a million of them would take 6 s (A-11)."""
        self.post(b"Transfer-Encoding: chunked", path=b"/large", body=b"1\r\nx\r\n" * 100_000)
        self.turns(20)
        self.assert_refused(400)

    def test_request_after_a_chunked_body_arrives_intact(self) -> None:
        """The sizes put the end of the body near the boundary between two slices of input."""
        for size in range(8100, 8300):
            self.setUp()
            chunk = b"%x\r\n%s\r\n0\r\n\r\n" % (size, b"x" * size)
            body = chunk + b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 90\r\n\r\n" + b"y" * 90
            self.post(b"Transfer-Encoding: chunked", path=b"/large", body=body)
            self.turns(4)
            self.assertEqual(self.echo.seen, [b"x" * size, b"y" * 90])

    def test_header_parsing_per_reactor_turn_is_limited_by_a_time_budget(self) -> None:
        """At 1 ms for each head, a turn parses at most ten. A probe is served before the backlog is cleared."""
        route, parsed = self.site.route, []

        def slowly(head: Head) -> Route:
            self.clock.rightNow += 0.001
            parsed.append(head)
            return route(head)

        self.site.route = slowly
        for _ in range(200):
            self.get(self.connect()[1])
        wire, channel = self.connect()
        self.get(channel, b"/health")
        while not wire.value():
            self.assertLessEqual(len(parsed), 10)
            parsed.clear()
            self.turns()
        self.assertLess(self.response_count(), 150)

    def test_chunk_decoding_per_reactor_turn_is_limited_by_a_time_budget(self) -> None:
        """A body of line ends is the decoder's worst case, so the server decodes it over several turns."""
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

    def test_long_body_in_line_sized_chunks_is_accepted(self) -> None:
        lines = b"14\r\n" + b"x" * 20 + b"\r\n"
        self.post(b"Transfer-Encoding: chunked", path=b"/large", body=lines * 10_000 + b"0\r\n\r\n")
        self.turns(50)
        self.assertEqual(self.echo.seen, [b"x" * 200_000])


class TargetTests(SiteTestCase):
    """RFC 9112, sections 3.2 and 3.2.2: the absolute form of a target, and the Host header."""

    def get(self, target: bytes, *headers: bytes) -> tuple[bytes, bytes | None]:
        """Return what the resource sees as the target and as the host."""
        self.send(b"GET %s HTTP/1.1" % target, *headers)
        self.assertEqual(self.status(), 200, self.wire.value())
        self.wire.clear()
        request = self.echo.requests[-1]
        self.assertEqual(request.uri.partition(b"?")[0], request.path)
        return request.uri, request.getHeader(b"host")

    def test_absolute_form_is_served_and_overrides_the_host_header(self) -> None:
        self.assertEqual(self.get(b"/v1/keys/a%2Fb?x=y", b"Host: one"), (b"/v1/keys/a%2Fb?x=y", b"one"))
        for target, seen in (
            (b"http://two:8001/v1/keys/a%2Fb?x=y", (b"/v1/keys/a%2Fb?x=y", b"two:8001")),
            (b"HTTPS://two/a//b", (b"/a//b", b"two")),
            (b"http://[::1]:8001", (b"/", b"[::1]:8001")),
            (b"http://two?x=http://three/", (b"/?x=http://three/", b"two")),
        ):
            self.assertEqual(self.get(target, b"Host: one"), seen)

    def test_absolute_form_gets_the_body_limit_of_its_path(self) -> None:
        self.post(b"Content-Length: 101", path=b"http://x/large", body=b"x" * 101)
        self.assertEqual(self.echo.seen, [b"x" * 101])

    def test_invalid_targets_are_refused(self) -> None:
        for target in (b"v1/keys/x", b"x:443", b"ftp://x/y", b"http:///x", b"http://user@x/y", b"http://x:y/z", b"*"):
            self.setUp()
            self.send(b"GET %s HTTP/1.1" % target, b"Host: x")
            self.assert_refused(400)

    def test_options_for_url_without_path_is_treated_as_asterisk(self) -> None:
        """RFC 9112, section 3.2.4, makes such a request equivalent to ``OPTIONS *``, which no resource sees."""
        for target, seen in ((b"http://x:1", b"*"), (b"http://x/", b"/"), (b"http://x?y", b"/?y")):
            self.setUp()
            self.send(b"OPTIONS %s HTTP/1.1" % target, b"Host: x")
            self.assertEqual(self.status(), 200)
            self.assertEqual([each.uri for each in self.echo.requests], [] if seen == b"*" else [seen])

    def test_missing_repeated_or_malformed_host_is_refused(self) -> None:
        """An empty Host header is valid, and HTTP/1.0 does not need one."""
        self.assertEqual(self.get(b"/", b"Host:"), (b"/", b""))
        for headers in ([], [b"Host: a", b"Host: a"], [b"Host: a b"], [b"Host: http://a"], [b"Host: a/b"]):
            for target in (b"/", b"http://a/"):
                self.setUp()
                self.send(b"GET %s HTTP/1.1" % target, *headers)
                self.assert_refused(400)
        self.setUp()
        self.send(b"GET / HTTP/1.0")
        self.assertEqual(self.echo.seen, [b""])


class RepeatedHeadTests(SynchronousTestCase):
    """A small head is parsed only once, for all connections."""

    def read(self, parser: RequestParser, text: bytes) -> Head:
        parser.buffer += text
        head = parser.read_head()
        assert head is not None
        return head

    def test_repeated_head_has_the_transport_and_the_address_of_its_own_connection(self) -> None:
        for name in ("first", "second"):
            head = self.read(RequestParser(name, name), b"GET / HTTP/1.1\r\nHost: x\r\n\r\n")
            self.assertEqual((head.transport, head.address), (name, name))

    def test_repeated_head_replaces_what_the_head_before_it_has_said(self) -> None:
        parser = RequestParser(None, None)
        for _ in range(2):
            self.read(parser, b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\n")
            self.assertEqual((parser.version, parser.keep_alive, parser.length), (b"HTTP/1.1", True, 5))
            self.read(parser, b"GET / HTTP/1.0\r\n\r\n")
            self.assertEqual((parser.version, parser.keep_alive, parser.length), (b"HTTP/1.0", False, 0))


class ConnectionHeaderTests(SiteTestCase):
    """A client that sends ``Connection: close`` waits for the server to close (RFC 9112, section 9.6)."""

    def test_close_is_recognized_anywhere_in_the_connection_header(self) -> None:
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

    def test_connection_stays_open_without_a_connection_close_header(self) -> None:
        for headers in ([], [b"Connection: keep-alive"], [b"Connection: closed, TE"]):
            self.setUp()
            self.send(b"GET / HTTP/1.1", b"Host: x", *headers)
            self.assertFalse(self.wire.disconnecting, headers)


class HalfCloseTestCase(SiteTestCase):
    """A client that has closed its sending side may still be waiting for the response."""

    def half_close(self) -> None:
        """The client closes its side."""
        self.channel.readConnectionLost()

    def finish(self, body: bytes = b"late") -> None:
        request = self.echo.waiting.pop(0)
        request.setHeader(b"Content-Length", b"%d" % len(body))
        request.write(body)
        request.finish()
        self.turns(3)

    def assert_closed(self) -> None:
        self.assertTrue(self.wire.disconnecting)
        self.assert_no_timers()
        self.assertEqual(self.site.connections, 0)


class HalfCloseTests(HalfCloseTestCase):
    """A client that has closed its sending side still gets the responses to its complete requests."""

    def test_response_in_progress_is_delivered_after_half_close(self) -> None:
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.half_close()
        self.clock.advance(9.9)
        self.assertFalse(self.wire.disconnecting)
        self.finish()
        self.assertTrue(self.wire.value().endswith(b"late"))
        self.assert_closed()

    def test_complete_pipelined_requests_are_answered_after_half_close(self) -> None:
        for _ in range(3):
            self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.post(b"Content-Length: 1", body=b"4")
        self.post(b"Content-Length: 1", body=b"5")
        self.channel.dataReceived(b"GET /cut-off HTTP/1.1\r\nHo")
        self.half_close()
        for n in range(3):
            self.assertFalse(self.wire.disconnecting)
            self.finish(b"response %d" % n)
        self.assertEqual(
            re.findall(b"response [0-9]|<[0-9]>", self.wire.value()),
            [b"response 0", b"response 1", b"response 2", b"<4>", b"<5>"],
        )
        self.assert_closed()

    def test_half_closed_connection_times_out(self) -> None:
        """Until the server writes, it cannot distinguish a half-close from a client that has gone."""
        lost: list[Failure] = []
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        _ = self.echo.waiting[0].notifyFinish().addErrback(lost.append)
        self.half_close()
        self.clock.advance(9.9)
        self.half_close()  # a socket reports the end again on every read
        self.assertEqual(lost, [])
        self.clock.advance(0.1)
        self.assertEqual(len(lost), 1)
        self.assert_closed()

    def test_half_closed_connection_without_a_complete_request_is_closed(self) -> None:
        """No more input can arrive, so the server will never have anything to respond to."""
        for incomplete in (b"", b"GET / HTTP/1.1\r\nHo", b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 5\r\n\r\nabc"):
            self.setUp()
            self.channel.dataReceived(incomplete)
            self.half_close()
            self.assert_closed()
        self.setUp()
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.half_close()
        self.assert_closed()

    def test_half_close_after_a_refusal_closes_the_connection_immediately(self) -> None:
        """The server need not linger, because no more input can arrive."""
        self.post(b"Content-Length: 999")
        self.half_close()
        self.assertEqual(self.status(), 413)
        self.assert_closed()

    def test_pipelined_refusal_is_delivered_before_closing(self) -> None:
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.post(b"Content-Length: 999")
        self.half_close()
        self.finish()
        self.assertIn(b"late", self.wire.value())
        self.assertIn(b"HTTP/1.1 413 ", self.wire.value())
        self.assert_closed()


class HalfCloseStreamTests(HalfCloseTestCase):
    def test_half_close_ends_a_streaming_response(self) -> None:
        """A started response without a length might otherwise never end."""
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.echo.waiting[0].write(b"first")
        self.half_close()
        self.assert_closed()

    def test_stream_that_starts_after_half_close_is_ended(self) -> None:
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.half_close()
        self.echo.waiting[0].write(b"first")
        self.clock.advance(0)
        self.assert_closed()

    def test_finished_response_without_a_length_is_delivered_after_half_close(self) -> None:
        """A response that starts and finishes in the same turn is not a stream, so the half-close does not end it."""
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.half_close()
        request = self.echo.waiting.pop()
        request.write(b"all")
        request.finish()
        self.assertIn(b"3\r\nall\r\n0\r\n\r\n", self.wire.value())
        self.clock.advance(0)
        self.assert_closed()


class HalfCloseSlotTests(HalfCloseTestCase):
    """The requests of clients that have hung up cannot lock others out."""

    limits: ClassVar[dict[str, Any]] = {"connections": 10, "reserved": 8}

    def wait(self) -> Any:
        self.wire, self.channel = self.connect()
        self.send(b"GET /wait HTTP/1.1", b"Host: x")
        self.turns()
        return self.wire

    def test_oldest_half_closed_request_gives_its_slot_to_a_new_one(self) -> None:
        first = self.wait()
        self.half_close()
        second = self.wait()
        self.half_close()
        third = self.wait()
        self.assertEqual([each.disconnecting for each in (first, second, third)], [True, False, False])
        self.assertEqual(third.value(), b"")

        self.wait()
        self.assertEqual([each.disconnecting for each in (second, third)], [True, False])
        self.wait()
        self.assertEqual(self.status(), 503)

    def test_half_closed_request_that_has_ended_has_no_slot_to_give(self) -> None:
        self.wait()
        self.half_close()
        self.finish()
        self.assertEqual([self.wait().value() for _ in range(2)], [b"", b""])
        self.wait()
        self.assertEqual(self.status(), 503)


class WithoutBodyTests(SiteTestCase):
    """A response with 204 or 304 ends with its head, whatever its route has returned."""

    def assert_only_head(self, status: int) -> None:
        head, _, body = self.wire.value().partition(b"\r\n\r\n")
        self.assertTrue(head.startswith(b"HTTP/1.1 %d" % status), head)
        self.assertNotRegex(head.lower(), b"content-length|transfer-encoding")
        self.assertEqual(body, b"")
        self.wire.clear()

    def test_response_of_a_route(self) -> None:
        for status in (204, 304):
            response = succeed(HttpResponse.of_json(None, status))
            self.site.route = lambda _head, response=response: Route(serve=lambda _body: response)  # type: ignore[misc]
            self.send(b"GET / HTTP/1.1", b"Host: x")
            self.turns()
            self.assert_only_head(status)

    def test_response_of_a_resource(self) -> None:
        for status in (204, 304):
            self.send(b"GET /wait HTTP/1.1", b"Host: x")
            self.turns()
            request = self.echo.waiting.pop()
            request.setResponseCode(status)
            request.setHeader(b"Content-Length", b"4")
            request.write(b"null")
            request.finish()
            self.assert_only_head(status)

    def test_response_in_the_site_of_another_program(self) -> None:
        request: Any = DummyRequest([])
        self.assertEqual(HttpResponse.of_json(None, 204).set_up(request), b"")
        self.assertFalse(request.responseHeaders.hasHeader(b"content-length"))


class SmugglingTests(SiteTestCase):
    """If a proxy could disagree about where a request ends, it is refused, and nothing after it is read."""

    HIDDEN = b"GET /hidden HTTP/1.1\r\nHost: x\r\n\r\n"
    CHUNKED = b"Transfer-Encoding: chunked"

    def test_ambiguous_framing_headers_are_refused(self) -> None:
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

    def test_chunked_encoding_in_http_1_0_is_refused(self) -> None:
        self.send(b"POST / HTTP/1.0", self.CHUNKED, body=b"0\r\n\r\n")
        self.assert_refused(400)

    def test_malformed_chunks_are_refused(self) -> None:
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

    def test_body_of_request_with_upgrade_header_is_read_as_a_body(self) -> None:
        """Java's client and ``curl --http2`` send ``Upgrade``. httptools would drop or misparse the body."""
        size = len(self.HIDDEN)
        for framing, body in (
            (b"Content-Length: %d" % size, self.HIDDEN),
            (self.CHUNKED, b"%x\r\n%b\r\n0\r\n\r\n" % (size, self.HIDDEN)),
        ):
            self.post(b"Connection: Upgrade, HTTP2-Settings", b"Upgrade: h2c", framing, body=body)
        self.assertEqual(self.echo.seen, [self.HIDDEN] * 2)

    def test_trailers_are_not_added_to_the_headers_of_any_request(self) -> None:
        self.post(self.CHUNKED, body=b"0\r\nAuthorization: late\r\nConnection: close\r\n\r\n")
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.assertEqual([request.getHeader(b"authorization") for request in self.echo.requests], [None, None])

    @pytest.mark.slow
    @given(
        st.lists(st.tuples(st.booleans(), st.lists(_TRICKY, max_size=3), st.booleans()), min_size=1, max_size=4),
        st.lists(st.integers(1, 40), min_size=1),
    )
    def test_request_boundaries_do_not_depend_on_packet_boundaries(
        self, requests: list[tuple[bool, list[bytes], bool]], sizes: list[int]
    ) -> None:
        """Each body arrives intact however the input is split, even if the body looks like HTTP framing."""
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


class ResponseTests(SiteTestCase):
    """The behavior that twisted.web resources rely on."""

    def start(self) -> tuple[SlowReaderTransport, Any]:
        wire, channel = self.connect(SlowReaderTransport())
        channel.dataReceived(b"GET /wait?a=b HTTP/1.1\r\nHost: x\r\nCookie: c=d\r\nX: 1\r\nx: 2 \r\n\r\n")
        return wire, self.echo.waiting.pop()

    def test_request_exposes_arguments_cookies_headers_and_addresses(self) -> None:
        wire, request = self.start()
        self.assertEqual((request.args, request.getCookie(b"c")), ({b"a": [b"b"]}, b"d"))
        self.assertEqual(request.requestHeaders.getRawHeaders(b"x"), [b"1", b"2"])
        self.assertEqual((request.getClientAddress(), request.getHost()), (wire.getPeer(), wire.getHost()))
        self.assertFalse(request.isSecure())

    def test_streaming_response_has_flow_control_and_no_timeout(self) -> None:
        """Each write is one chunk, and the producer stops when the client disconnects."""
        wire, request = self.start()
        producer = StringTransport()  # records whether it is paused or stopped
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

    def test_pull_producer_is_paused_while_the_client_does_not_read(self) -> None:
        """Static files are sent by a pull producer."""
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

    def test_exception_before_the_response_gives_500(self) -> None:
        self.patch(self.echo, "render", lambda _: 1 / 0)
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.assertEqual((self.status(), self.wire.disconnecting), (500, False))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_exception_during_the_response_closes_the_connection(self) -> None:
        """The client must not get the last chunk, which would mark the response as complete."""
        self.patch(self.echo, "render", lambda request: request.write(b"part") or 1 / 0)
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.assertTrue(self.wire.value().endswith(b"4\r\npart\r\n"))
        self.assertTrue(self.wire.disconnecting)
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_exception_in_routing_closes_the_connection(self) -> None:
        self.patch(self.site, "route", lambda _: 1 / 0)
        self.send(b"GET / HTTP/1.1", b"Host: x")
        self.assertEqual((self.wire.disconnecting, self.site.connections), (True, 0))
        self.assertEqual(len(self.flushLoggedErrors(ZeroDivisionError)), 1)

    def test_connection_is_closed_after_its_response_if_the_site_has_stopped(self) -> None:
        wire, request = self.start()
        self.site.stopFactory()
        request.finish()
        self.assertIn(b"Connection: close", wire.value())
        self.assertTrue(wire.disconnecting)


class Socket(ClosingTransport):
    """A transport that records its socket options."""

    def __init__(self) -> None:
        super().__init__()
        self.options: list[tuple[int, int, int]] = []

    def getHandle(self) -> "Socket":
        return self

    def setsockopt(self, level: int, option: int, value: int) -> None:
        self.options.append((level, option, value))


class TcpQuickAckTests(SiteTestCase):
    """A client that sends head and body in two packets waits for the acknowledgement of the first."""

    def test_tcp_quickack_is_set_only_for_incomplete_requests(self) -> None:
        self.patch(_server, "socket", SimpleNamespace(IPPROTO_TCP=6, TCP_QUICKACK=12))
        for with_tls in (False, True):
            tcp = Socket()
            wire: Any = ClosingTransport() if with_tls else tcp
            if with_tls:
                wire.transport = tcp
            self.wire, self.channel = self.connect(wire)
            for number in (1, 2):  # the kernel resets the option
                self.post(b"Content-Length: 1")
                self.assertEqual(tcp.options, [(6, 12, 1)] * number)
                self.channel.dataReceived(b"x")
                self.post(b"Content-Length: 1", body=b"x")
                self.assertEqual(len(tcp.options), number)

    def test_request_is_served_on_a_system_without_tcp_quickack(self) -> None:
        self.patch(_server, "socket", SimpleNamespace(IPPROTO_TCP=6))
        self.wire, self.channel = self.connect(Socket())
        self.post(b"Content-Length: 1")
        self.channel.dataReceived(b"x")
        self.assertEqual(self.status(), 200)


class UnbufferedWriteTests(SiteTestCase):
    """A complete response reaches a plain socket at once, but never ahead of buffered data."""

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

    def test_complete_response_arrives_without_a_turn_of_the_reactor(self) -> None:
        self.post(b"Content-Length: 1", body=b"a")
        self.assertTrue(self.client.recv(1000).endswith(b"<a>"))

    def test_complete_response_arrives_at_once_after_a_buffered_one(self) -> None:
        self.direct = False
        self.post(b"Content-Length: 1", body=b"a")
        self.receive_all()
        self.direct = True
        self.post(b"Content-Length: 1", body=b"b")
        self.assertEqual(self.transport.reactor.getWriters(), [])
        self.assertTrue(self.client.recv(1000).endswith(b"<b>"))

    def test_response_does_not_overtake_a_buffered_response(self) -> None:
        for direct, body in ((False, b"a"), (True, b"b")):
            self.direct = direct
            self.post(b"Content-Length: 1", body=body)
        self.assertEqual(re.findall(b"<.>", self.receive_all()), [b"<a>", b"<b>"])

    def test_response_does_not_overtake_the_rest_of_a_large_response(self) -> None:
        large = b"a" * (self.transport.SEND_LIMIT + 100)
        self.post(b"Content-Length: %d" % len(large), path=b"/large", body=large)
        self.post(b"Content-Length: 1", body=b"b")
        received = self.receive_all()
        self.assertTrue(re.findall(b"<(.*?)>", received) == [large, b"b"])
        self.assertEqual(self.site.sent, len(received))


class DirectBodyTests(BodyTests):
    """The same tests, with requests served without twisted.web. The other ``Direct`` classes do likewise."""

    direct = True


class DirectUnauthenticatedTests(UnauthenticatedTests):
    direct = True


class DirectClientListenerTests(ClientListenerTests):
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


class DirectHalfCloseTests(HalfCloseTests):
    direct = True


@implementer(IHalfCloseableProtocol)
class SendAllProtocol(Protocol):
    """Sends all its data, and only then reads the reply, until the connection closes."""

    def __init__(self, data: bytes) -> None:
        self.data = data
        self.received = b""
        self.done: Deferred[bytes] = Deferred()

    def connectionMade(self) -> None:
        transport = cast(Any, self.transport)
        transport.pauseProducing()
        transport.write(self.data)
        transport.loseWriteConnection()

    def writeConnectionLost(self) -> None:
        cast(Any, self.transport).resumeProducing()

    def readConnectionLost(self) -> None:
        cast(Any, self.transport).loseConnection()

    def dataReceived(self, data: bytes) -> None:
        self.received += data

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.done.callback(self.received)


class SocketTests(TestCase):
    """Over real sockets, a client that is still sending can read the refusal."""

    def setUp(self) -> None:
        from twisted.internet import reactor

        # Twisted's own declarations do not let a site listen.
        self.reactor: Any = cast(Any, reactor)
        self.echo = Echo()
        limits = SiteLimits(body=1000, linger_timeout=60)
        self.site = limited_site(self.echo, limits=limits, reactor=self.reactor)
        self.port = self.reactor.listenTCP(0, self.site, interface="127.0.0.1")
        self.addCleanup(self.port.stopListening)

    def send_all(self, data: bytes) -> Deferred[bytes]:
        protocol = SendAllProtocol(data)
        factory: Any = ClientFactory()
        factory.buildProtocol = lambda _address: protocol
        factory.noisy = False
        self.reactor.connectTCP("127.0.0.1", self.port.getHost().port, factory)
        return protocol.done

    async def test_client_sending_oversized_body_receives_413(self) -> None:
        """Closing with unread data would reset the connection and lose the response (A-10)."""
        head = b"POST / HTTP/1.1\r\nHost: x\r\nContent-Length: 3000000\r\n\r\n"
        received = await self.send_all(head + b"x" * 3_000_000)
        self.assertTrue(received.startswith(b"HTTP/1.1 413 "), received)
        self.assertEqual(self.echo.seen, [])

    async def test_client_sending_oversized_chunked_body_receives_413(self) -> None:
        """The client can read the refusal even though the server sends it in the middle of the body (A-11)."""
        head = b"POST / HTTP/1.1\r\nHost: x\r\nTransfer-Encoding: chunked\r\n\r\n"
        received = await self.send_all(head + b"3E8\r\n" + b"x" * 1000 + b"\r\n1\r\nx" * 2)
        self.assertTrue(received.startswith(b"HTTP/1.1 413 "), received)
        self.assertEqual(self.echo.seen, [])
