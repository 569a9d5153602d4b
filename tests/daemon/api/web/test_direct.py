"""Common requests bypass twisted.web. These tests check that the responses are identical either way."""

from __future__ import annotations

import os
import re
import tempfile
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from tests.kits.applications.keys import KEYS
from tests.kits.web.direct import HOST, CommonRequestTestCase, DirectTestCase, request
from tests.kits.web.fake_node import FakeNode
from zlayer_consensus._access.rights import Principal, Right
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.errors import DeadlineExceeded, NodeStopped, OutcomeUnknown, Overloaded

TOKEN = "reader-token-1234567890"


class CommonRequestTests(CommonRequestTestCase):
    application = KEYS

    def test_put_get_and_delete_succeed(self) -> None:
        for line, body, status in (
            (b"GET /v1/keys/key", None, b"404"),
            (b"PUT /v1/keys/key", b"red", b"200"),
            (b"PUT /v1/keys/key", b"", b"200"),
            (b"GET /v1/keys/key", None, b"200"),
            (b"PUT /v1/keys/key", bytes(range(256)) * 100, b"200"),
            (b"GET /v1/keys/key", None, b"200"),
            (b"DELETE /v1/keys/key", None, b"200"),
            (b"DELETE /v1/keys/key", None, b"200"),
            (b"GET /v1/keys/key", None, b"404"),
        ):
            self.assertIn(b" %b " % status, self.exchange(request(line, body=body))[:14])

    def test_escaped_and_unusual_keys_round_trip(self) -> None:
        for key in (b"a/b//c", b"a%2Fb", b"%00%ff%FE", b"..%2f../v1/status", b"+", b"a%20b", b"%25%32%46", b"#", b"~"):
            self.exchange(request(b"PUT /v1/keys/" + key, body=key))
            self.assertTrue(self.exchange(request(b"GET /v1/keys/" + key)).endswith(b"\r\n\r\n" + key))

    def test_query_reaches_the_route(self) -> None:
        self.exchange(request(b"PUT /v1/keys/key?timeout=2.5", body=b"x"))
        self.assertEqual(self.direct.node.calls, [("propose", 0, 0, 2.5, None)])
        for query in (b"stale=yes", b"stale=no&timeout=1", b"", b"&"):
            self.assertIn(b" 200 ", self.exchange(request(b"GET /v1/keys/key?" + query))[:14])

    def test_requests_take_the_fast_path_regardless_of_header_order_case_and_spacing(self) -> None:
        """``exchange`` compares the responses of both paths, and ``tearDown`` checks that twisted.web was bypassed."""
        self.exchange(
            request(b"PUT /v1/keys/key", b"content-LENGTH:\t3 ", b"X-Other:", b"Accept: */*", b"host:localhost:80")
            + b"abc"
        )
        self.exchange(
            request(b"GET /v1/keys/key", b"Connection: Keep-Alive", HOST, b"Cookie: a=b; c", b"Content-Length: 0")
        )
        self.exchange(request(b"GET /v1/keys/key", HOST, *(b"X-%d: %d" % (n, n) for n in range(50))))

    def test_retry_in_a_session_succeeds_and_an_unknown_session_is_refused(self) -> None:
        for listener in (self.direct, self.standard):
            self.assertEqual(self.successResultOf(listener.node.register_session()), 1)
        session = b"X-ZLayer-Session: 1"
        cluster = b"X-ZLayer-Cluster: " + self.direct.node.cluster_id.hex().encode()
        for headers, status in (
            ([session, b"X-ZLayer-Sequence: 1"], b"200"),
            ([session, b"X-ZLayer-Sequence: 1"], b"200"),
            ([b"X-ZLayer-Session: 5", b"X-ZLayer-Sequence: 1"], b"409"),
        ):
            response = self.exchange(request(b"PUT /v1/keys/key", HOST, cluster, *headers, body=b"x"))
            self.assertIn(b" %b " % status, response[:14])
        delete = request(b"DELETE /v1/keys/key", HOST, cluster, session, b"X-ZLayer-Sequence: 1")
        self.assertIn(b" 409 ", self.exchange(delete)[:14])

    def test_node_errors_are_reported_with_their_codes(self) -> None:
        for error in (
            OutcomeUnknown("the reply was lost"),
            Overloaded("proposals", 10),
            NodeStopped(RuntimeError("disk")),
            DeadlineExceeded("propose", 5.0),
        ):
            self.fail_with(error)
            for line, body in (
                (b"PUT /v1/keys/key", b"x"),
                (b"GET /v1/keys/key", None),
                (b"DELETE /v1/keys/key", None),
            ):
                self.assertIn(error.code.encode(), self.exchange(request(line, body=body)))

    def test_unexpected_exception_gives_500(self) -> None:
        self.fail_with(KeyError("secret"))
        self.assertIn(b" 500 ", self.exchange(request(b"GET /v1/keys/key"))[:14])
        self.assertEqual(len(self.flushLoggedErrors(KeyError)), 2)

    def test_node_without_a_leader_refuses_requests_but_serves_stale_reads(self) -> None:
        self.direct.node.leader_id = self.standard.node.leader_id = None
        self.assertIn(b"no_leader", self.exchange(request(b"GET /v1/keys/key")))
        self.assertIn(b"no_leader", self.exchange(request(b"PUT /v1/keys/key", body=b"x")))
        self.assertIn(b"key_not_found", self.exchange(request(b"GET /v1/keys/none?stale=yes")))

    def test_host_and_origin_checks_are_the_same_on_fast_and_standard_paths(self) -> None:
        for headers in (
            [b"Host: evil.example"],
            [HOST, b"Origin: http://evil.example"],
            [HOST, b"Origin: http://localhost"],
        ):
            self.exchange(request(b"PUT /v1/keys/key", *headers, body=b"x"))
            self.exchange(request(b"GET /v1/keys/key", *headers))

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
            (b"GET /v1/keys/app/x", [known], b"404"),
            (b"GET /v1/keys/other", [known], b"403"),
            (b"DELETE /v1/keys/app/x", [known], b"403"),
            (b"GET /v1/keys/app/x", [], b"401"),
            (b"GET /v1/keys/app/x", [b"Authorization: Bearer wrong"], b"401"),
            (b"GET /v1/keys/app/x", [b"Authorization: Basic x"], b"401"),
        ):
            self.assertIn(b" %b " % status, self.exchange(request(line, HOST, *headers))[:14])

    def test_body_may_arrive_in_a_separate_packet(self) -> None:
        """Many clients send the head and the body separately."""
        put = request(b"PUT /v1/keys/key", body=b"red")
        for at in (3, 2, 1):
            self.assertIn(b" 200 OK", self.exchange(put[:-at], put[-at:]))

    def test_pipelined_requests_all_succeed(self) -> None:
        puts = b"".join(request(b"PUT /v1/keys/key", body=b"%d" % n) for n in range(5))
        response = self.exchange(puts + request(b"GET /v1/keys/key") + request(b"DELETE /v1/keys/key"))
        self.assertEqual(response.count(b"HTTP/1.1 200 OK"), 7)

    def test_response_is_sent_only_after_the_node_has_applied_the_write(self) -> None:
        def hold(value: bool) -> None:
            self.direct.node.hold = self.standard.node.hold = value

        hold(True)
        put = request(b"PUT /v1/keys/key", body=b"late")
        self.assertEqual(self.exchange(put), b"")
        self.assertIn(b" 200 OK", self.exchange(put, then=FakeNode.release))


class UnusualRequestTests(DirectTestCase):
    """Rare and invalid requests."""

    application = KEYS

    def test_unusual_requests_get_same_response_on_fast_and_standard_paths(self) -> None:
        put, get = request(b"PUT /v1/keys/key", body=b"x"), request(b"GET /v1/keys/key")
        chunks = request(b"PUT /v1/keys/key", HOST, b"Transfer-Encoding: chunked") + b"3\r\nabc\r\n0\r\n\r\n"
        for unusual in (
            request(b"HEAD /v1/keys/key"),
            request(b"POST /v1/keys/key", body=b"x"),
            request(b"PUT /v1/keys/key"),
            request(b"PUT /v1/keys/key", HOST, b"Content-Length: 1", b"Content-Length: 1") + b"x",
            request(b"PUT /v1/keys/key", HOST, b"Content-Length: +1") + b"x",
            request(b"PUT /v1/keys/key", HOST, b"Content-Length: 1", b"Expect: 100-continue") + b"x",
            request(b"PUT /v1/keys/key", HOST, b"Content-Length: 99999999"),
            request(b"GET /v1/keys/key", HOST, body=b"x"),
            request(b"GET /v1/keys/key", HOST, b"Connection: close"),
            request(b"GET /v1/keys/key", HOST, HOST),
            request(b"GET /v1/keys/key", b"X: y"),
            request(b"GET /v1/keys/key", b"Host: a b"),
            request(b"GET /v1/keys/key", HOST, b" folded: x"),
            request(b"GET /v1/keys/key", HOST, b"X : y"),
            request(b"GET /v1/keys/key", HOST, b"X: a\nb"),
            request(b"GET /v1/keys/key", HOST, b"no colon"),
            request(b"GET /v1/keys/key", HOST, *[b"X-%d: y" % n for n in range(600)]),
            request(b"GET /v1/keys/key", HOST, b"X: " + b"y" * 9000),
            request(b"GET /v1/keys/key", HOST, b"X: " + b"y" * 20_000),
            request(b"GET http://localhost/v1/keys/key"),
            request(b"GET /v1/keys/k\xc3\xa4"),
            request(b"GET /%761/keys/key"),
            request(b"GET /v1/keys?start=k"),
            request(b"GET /health"),
            b"GET /v1/keys/key HTTP/1.0\r\n\r\n",
            b"GET /v1/keys/key HTTP/1.2\r\n\r\n",
            b"GET /v1/keys/key HTTP/1.1\nHost: localhost\n\n",
            b"GET  /v1/keys/key HTTP/1.1\r\nHost: localhost\r\n\r\n",
            b"\r\n" + get,
            b"\r\n\r\n" + get,
            chunks,
        ):
            for packets in ([unusual], [put, unusual, get], [put + unusual + get], [unusual, b"\r\n", put]):
                self.exchange(*packets)

    def test_requests_may_be_split_at_any_byte(self) -> None:
        data = request(b"PUT /v1/keys/key", body=b"red") + request(b"GET /v1/keys/key")
        for at in range(len(data)):
            self.assertTrue(self.exchange(data[:at], data[at:]).endswith(b"red"))


_KEYS = st.sampled_from([b"a", b"b%2Fc", b"%ff", b"", b"%", b"a/b", b"x" * 1100])
_QUERIES = st.sampled_from(
    [b""] * 5 + [b"?", b"?timeout=1", b"?stale=yes", b"?forward=no", b"?revision=2", b"?x", b"?timeout=%31"]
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
    return request(b"%b /v1/keys/%b%b" % (method, draw(_KEYS), draw(_QUERIES)), *headers, body=body)


class RandomRequestTests(DirectTestCase):
    application = KEYS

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
