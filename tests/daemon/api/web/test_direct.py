"""Requests for single keys bypass twisted.web. These tests check that the responses are identical either way."""

from __future__ import annotations

import os
import re
import tempfile
from collections.abc import Callable, Sequence
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.turns import turn
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import client_resource
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.contrib.kv import APPLICATION
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.errors import DeadlineExceeded, NodeStopped, OutcomeUnknown, Overloaded

HOST = b"Host: localhost"
TOKEN = "reader-token-1234567890"
_DATE = re.compile(rb"\r\nDate: [^\r]{29}\r\n")


def request(line: bytes, *headers: bytes, body: bytes | None = None) -> bytes:
    length = [] if body is None else [b"Content-Length: %d" % len(body)]
    return b"\r\n".join([line + b" HTTP/1.1", *(headers or (HOST,)), *length, b"", body or b""])


class Listener:
    """The client listener of a fake node."""

    def __init__(self, direct: bool, clients: Clients | None = None) -> None:
        self.clock = Clock()
        self.node = FakeNode(APPLICATION)
        self.site = client_site(parse(BOOTSTRAP), self.clock, 100, TimeBudget(self.clock))
        root = client_resource(
            self.node, self.node.application, self.clock, components=Components(site=self.site), clients=clients
        )
        root.serve_at(self.site)
        if not direct:
            self.site.route = lambda head: root.route(head)._replace(serve=None)
        self.through_twisted = 0
        """How many requests twisted.web has served."""
        serve = root.getChildWithDefault

        def counted(path: bytes, request: Any) -> Any:
            self.through_twisted += 1
            return serve(path, request)

        root.getChildWithDefault = counted  # type: ignore[method-assign]

    def exchange(self, packets: Sequence[bytes], then: Callable[[FakeNode], None] | None) -> tuple[bytes, bool]:
        """Send packets on a new connection. Return the response, and whether the connection was closed."""
        wire = StringTransport(peerAddress=IPv4Address("TCP", "192.0.2.1", 1))
        channel: Any = self.site.buildProtocol(None)
        channel.makeConnection(wire)
        for packet in packets:
            if wire.disconnecting:
                break
            channel.dataReceived(packet)
        if then is not None:
            then(self.node)
        for _ in range(20):
            turn(self.clock)
        outcome = _DATE.sub(b"\r\nDate: now\r\n", wire.value()), wire.disconnecting
        channel.connectionLost(Failure(ConnectionDone()))
        return outcome


class DirectTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.listen()

    def listen(self, clients: Clients | None = None) -> None:
        self.direct, self.standard = Listener(True, clients), Listener(False, clients)

    def exchange(self, *packets: bytes, then: Callable[[FakeNode], None] | None = None) -> bytes:
        """Send the packets to both listeners, assert that they behave identically, and return the response."""
        response, closed = self.direct.exchange(packets, then)
        self.assertEqual((response, closed), self.standard.exchange(packets, then), packets)
        for name in ("calls", "applied", "sessions"):
            self.assertEqual(getattr(self.direct.node, name), getattr(self.standard.node, name), packets)
        self.assertEqual(self.direct.site.admission.kept, self.standard.site.admission.kept)
        self.assertEqual((self.direct.site.connections, self.standard.site.connections), (0, 0))
        return response

    def fail_with(self, error: BaseException | None) -> None:
        self.direct.node.failure = self.standard.node.failure = error


class CommonRequestTests(DirectTestCase):
    """Common requests, which must all bypass twisted.web."""

    def tearDown(self) -> None:
        self.assertEqual(self.direct.through_twisted, 0)
        self.assertGreater(self.standard.through_twisted, 0)

    def test_put_get_and_delete_succeed(self) -> None:
        for line, body, status in (
            (b"GET /v1/kv/key", None, b"404"),
            (b"PUT /v1/kv/key", b"red", b"200"),
            (b"PUT /v1/kv/key", b"", b"200"),
            (b"GET /v1/kv/key", None, b"200"),
            (b"PUT /v1/kv/key", bytes(range(256)) * 100, b"200"),
            (b"GET /v1/kv/key", None, b"200"),
            (b"GET /v1/kv/key?revision=2", None, b"200"),
            (b"DELETE /v1/kv/key", None, b"200"),
            (b"DELETE /v1/kv/key", None, b"200"),
            (b"GET /v1/kv/key", None, b"404"),
        ):
            self.assertIn(b" %b " % status, self.exchange(request(line, body=body))[:14])

    def test_escaped_and_unusual_keys_round_trip(self) -> None:
        for key in (b"a/b//c", b"a%2Fb", b"%00%ff%FE", b"..%2f../v1/status", b"+", b"a%20b", b"%25%32%46", b"#", b"~"):
            self.exchange(request(b"PUT /v1/kv/" + key, body=key))
            self.assertTrue(self.exchange(request(b"GET /v1/kv/" + key)).endswith(b"\r\n\r\n" + key))

    def test_query_options_are_accepted(self) -> None:
        self.exchange(request(b"PUT /v1/kv/key?timeout=2.5&forward=yes", body=b"x"))
        for query in (
            b"consistency=stale",
            b"consistency=linearizable&timeout=1",
            b"forward=no;timeout=1e-1",
            b"",
            b"&",
        ):
            self.assertIn(b" 200 ", self.exchange(request(b"GET /v1/kv/key?" + query))[:14])

    def test_requests_take_the_fast_path_regardless_of_header_order_case_and_spacing(self) -> None:
        """``exchange`` compares the responses of both paths, and ``tearDown`` checks that twisted.web was bypassed."""
        self.exchange(
            request(b"PUT /v1/kv/key", b"content-LENGTH:\t3 ", b"X-Other:", b"Accept: */*", b"host:localhost:80")
            + b"abc"
        )
        self.exchange(
            request(b"GET /v1/kv/key", b"Connection: Keep-Alive", HOST, b"Cookie: a=b; c", b"Content-Length: 0")
        )
        self.exchange(request(b"GET /v1/kv/key", HOST, *(b"X-%d: %d" % (n, n) for n in range(50))))

    def test_invalid_keys_and_options_are_refused(self) -> None:
        for line in (
            b"GET /v1/kv/",
            b"GET /v1/kv/a%",
            b"DELETE /v1/kv/%zz",
            b"GET /v1/kv/key?consistency=lease",
            b"GET /v1/kv/key?consistency=eventual",
            b"GET /v1/kv/key?revision=9",
            b"GET /v1/kv/key?%ff%0a=1",
            b"GET /v1/kv/key?fast",
            b"DELETE /v1/kv/key?timeout=never",
            b"DELETE /v1/kv/key?forward=no&forward=no",
            b"DELETE /v1/kv/" + b"x" * 5000,
        ):
            self.assertIn(b" 4", self.exchange(request(line))[:14], line)

    def test_retry_in_a_session_succeeds_and_invalid_session_headers_are_refused(self) -> None:
        for listener in (self.direct, self.standard):
            self.assertEqual(self.successResultOf(listener.node.register_session()), 1)
        session = b"X-ZLayer-Session: 1"
        for headers, status in (
            ([session, b"X-ZLayer-Sequence: 1"], b"200"),
            ([session, b"X-ZLayer-Sequence: 1"], b"200"),
            ([b"X-ZLayer-Session: 5", b"X-ZLayer-Sequence: 1"], b"409"),
            ([session, b"X-ZLayer-Sequence: x"], b"400"),
            ([session], b"400"),
        ):
            response = self.exchange(request(b"PUT /v1/kv/key", HOST, *headers, body=b"x"))
            self.assertIn(b" %b " % status, response[:14])
        self.assertIn(
            b" 409 ", self.exchange(request(b"DELETE /v1/kv/key", HOST, session, b"X-ZLayer-Sequence: 1"))[:14]
        )

    def test_node_errors_are_reported_with_their_codes(self) -> None:
        for error in (
            OutcomeUnknown("the reply was lost"),
            Overloaded("proposals", 10),
            NodeStopped(RuntimeError("disk")),
            DeadlineExceeded("propose", 5.0),
        ):
            self.fail_with(error)
            for line, body in ((b"PUT /v1/kv/key", b"x"), (b"GET /v1/kv/key", None), (b"DELETE /v1/kv/key", None)):
                self.assertIn(error.code.encode(), self.exchange(request(line, body=body)))

    def test_unexpected_exception_gives_500(self) -> None:
        self.fail_with(KeyError("secret"))
        self.assertIn(b" 500 ", self.exchange(request(b"GET /v1/kv/key"))[:14])
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 2)

    def test_non_leader_refuses_unforwarded_reads_but_serves_stale_ones(self) -> None:
        for leader, code in ((2, b"not_leader"), (None, b"no_leader")):
            self.direct.node.leader_id = self.standard.node.leader_id = leader
            self.assertIn(code, self.exchange(request(b"GET /v1/kv/key?forward=no")))
            self.assertIn(b"key_not_found", self.exchange(request(b"GET /v1/kv/none?consistency=stale")))
            self.exchange(request(b"PUT /v1/kv/key", body=b"x"))

    def test_host_and_origin_checks_are_the_same_on_fast_and_standard_paths(self) -> None:
        for headers in (
            [b"Host: evil.example"],
            [HOST, b"Origin: http://evil.example"],
            [HOST, b"Origin: http://localhost"],
        ):
            self.exchange(request(b"PUT /v1/kv/key", *headers, body=b"x"))
            self.exchange(request(b"GET /v1/kv/key", *headers))

    def test_tokens_and_rights_are_enforced(self) -> None:
        with tempfile.TemporaryDirectory() as directory:
            path = os.path.join(directory, "token")
            with open(path, "w", encoding="ascii") as file:
                file.write(TOKEN)
            os.chmod(path, 0o600)
            clients = Clients()
            clients.add(Principal("reader", {Right.READ: (b"app/",)}), path)
        self.listen(clients)
        known = b"Authorization: Bearer " + TOKEN.encode()
        for line, headers, status in (
            (b"GET /v1/kv/app/x", [known], b"404"),
            (b"GET /v1/kv/other", [known], b"403"),
            (b"DELETE /v1/kv/app/x", [known], b"403"),
            (b"GET /v1/kv/app/x", [], b"401"),
            (b"GET /v1/kv/app/x", [b"Authorization: Bearer wrong"], b"401"),
            (b"GET /v1/kv/app/x", [b"Authorization: Basic x"], b"401"),
        ):
            self.assertIn(b" %b " % status, self.exchange(request(line, HOST, *headers))[:14])

    def test_body_may_arrive_in_a_separate_packet(self) -> None:
        """Many clients send the head and the body separately."""
        put = request(b"PUT /v1/kv/key", body=b"red")
        for at in (3, 2, 1):
            self.assertIn(b" 200 OK", self.exchange(put[:-at], put[-at:]))

    def test_pipelined_requests_all_succeed(self) -> None:
        puts = b"".join(request(b"PUT /v1/kv/key", body=b"%d" % n) for n in range(5))
        response = self.exchange(puts + request(b"GET /v1/kv/key") + request(b"DELETE /v1/kv/key"))
        self.assertEqual(response.count(b"HTTP/1.1 200 OK"), 7)

    def test_response_is_sent_only_after_the_node_has_applied_the_write(self) -> None:
        def hold(value: bool) -> None:
            self.direct.node.hold = self.standard.node.hold = value

        hold(True)
        put = request(b"PUT /v1/kv/key", body=b"late")
        self.assertEqual(self.exchange(put), b"")
        self.assertIn(b" 200 OK", self.exchange(put, then=FakeNode.release))


class UnusualRequestTests(DirectTestCase):
    """Rare and invalid requests."""

    def test_unusual_requests_get_same_response_on_fast_and_standard_paths(self) -> None:
        put, get = request(b"PUT /v1/kv/key", body=b"x"), request(b"GET /v1/kv/key")
        chunks = request(b"PUT /v1/kv/key", HOST, b"Transfer-Encoding: chunked") + b"3\r\nabc\r\n0\r\n\r\n"
        for unusual in (
            request(b"HEAD /v1/kv/key"),
            request(b"POST /v1/kv/key", body=b"x"),
            request(b"PUT /v1/kv/key"),
            request(b"PUT /v1/kv/key", HOST, b"Content-Length: 1", b"Content-Length: 1") + b"x",
            request(b"PUT /v1/kv/key", HOST, b"Content-Length: +1") + b"x",
            request(b"PUT /v1/kv/key", HOST, b"Content-Length: 1", b"Expect: 100-continue") + b"x",
            request(b"PUT /v1/kv/key", HOST, b"Content-Length: 99999999"),
            request(b"GET /v1/kv/key", HOST, body=b"x"),
            request(b"GET /v1/kv/key", HOST, b"Connection: close"),
            request(b"GET /v1/kv/key", HOST, HOST),
            request(b"GET /v1/kv/key", b"X: y"),
            request(b"GET /v1/kv/key", b"Host: a b"),
            request(b"GET /v1/kv/key", HOST, b" folded: x"),
            request(b"GET /v1/kv/key", HOST, b"X : y"),
            request(b"GET /v1/kv/key", HOST, b"X: a\nb"),
            request(b"GET /v1/kv/key", HOST, b"no colon"),
            request(b"GET /v1/kv/key", HOST, *[b"X-%d: y" % n for n in range(600)]),
            request(b"GET /v1/kv/key", HOST, b"X: " + b"y" * 9000),
            request(b"GET /v1/kv/key", HOST, b"X: " + b"y" * 20_000),
            request(b"GET http://localhost/v1/kv/key"),
            request(b"GET /v1/kv/k\xc3\xa4"),
            request(b"GET /%761/kv/key"),
            request(b"GET /v1/kv?prefix=k"),
            request(b"GET /health"),
            b"GET /v1/kv/key HTTP/1.0\r\n\r\n",
            b"GET /v1/kv/key HTTP/1.2\r\n\r\n",
            b"GET /v1/kv/key HTTP/1.1\nHost: localhost\n\n",
            b"GET  /v1/kv/key HTTP/1.1\r\nHost: localhost\r\n\r\n",
            b"\r\n" + get,
            b"\r\n\r\n" + get,
            chunks,
        ):
            for packets in ([unusual], [put, unusual, get], [put + unusual + get], [unusual, b"\r\n", put]):
                self.exchange(*packets)

    def test_requests_may_be_split_at_any_byte(self) -> None:
        data = request(b"PUT /v1/kv/key", body=b"red") + request(b"GET /v1/kv/key")
        for at in range(len(data)):
            self.assertTrue(self.exchange(data[:at], data[at:]).endswith(b"red"))


_KEYS = st.sampled_from([b"a", b"b%2Fc", b"%ff", b"", b"%", b"a/b", b"x" * 1100])
_QUERIES = st.sampled_from(
    [b""] * 5 + [b"?", b"?timeout=1", b"?consistency=stale", b"?forward=no", b"?revision=2", b"?x", b"?timeout=%31"]
)
_HEADERS = st.sampled_from(
    [
        HOST,
        b"Accept: */*",
        b"Bad header",
        b"Connection: close",
        b"Connection: keep-alive",
        b"Content-Length: 1",
        b"Cookie: a",
        b"Expect: 100-continue",
        b"Origin: http://x",
        b"Transfer-Encoding: chunked",
        b"X-ZLayer-Sequence: 1",
        b"X-ZLayer-Session: 1",
    ]
)


@st.composite
def _requests(draw: Any) -> bytes:
    method = draw(st.sampled_from([b"GET", b"PUT", b"DELETE", b"HEAD", b"POST"]))
    body = draw(st.binary(max_size=30)) if method == b"PUT" or draw(st.integers(0, 9)) == 0 else None
    headers = [HOST, *draw(st.lists(_HEADERS, max_size=2))]
    return request(b"%b /v1/kv/%b%b" % (method, draw(_KEYS), draw(_QUERIES)), *headers, body=body)


class RandomRequestTests(DirectTestCase):
    @pytest.mark.slow
    @settings(max_examples=60)
    @given(st.lists(_requests(), min_size=1, max_size=5), st.lists(st.integers(0, 400), max_size=4), st.booleans())
    def test_random_requests_get_same_response_on_fast_and_standard_paths(
        self, requests: list[bytes], cuts: list[int], bodies_apart: bool
    ) -> None:
        self.listen()
        data = b"".join(requests)
        if bodies_apart:
            cuts += [match.end() for match in re.finditer(b"\r\n\r\n", data)]
        ends = sorted({*(cut for cut in cuts if 0 < cut < len(data)), len(data)})
        self.exchange(*(data[begin:end] for begin, end in zip([0, *ends], ends, strict=False)))
