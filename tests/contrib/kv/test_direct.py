"""The store's routes for single keys respond identically whether or not a request bypasses twisted.web."""

from __future__ import annotations

from tests.kits.web.direct import HOST, CommonRequestTestCase, request
from zlayer_consensus.contrib.kv import APPLICATION
from zlayer_consensus.errors import DeadlineExceeded, NodeStopped, OutcomeUnknown, Overloaded


class CommonRequestTests(CommonRequestTestCase):
    application = APPLICATION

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
            b"stale=yes",
            b"stale=no&timeout=1",
            b"forward=no;timeout=1e-1",
            b"",
            b"&",
        ):
            self.assertIn(b" 200 ", self.exchange(request(b"GET /v1/kv/key?" + query))[:14])

    def test_retry_in_a_session_succeeds_and_invalid_session_headers_are_refused(self) -> None:
        for listener in (self.direct, self.standard):
            self.assertEqual(self.successResultOf(listener.node.register_session()), 1)
        session = b"X-ZLayer-Session: 1"
        cluster = b"X-ZLayer-Cluster: " + self.direct.node.cluster_id.hex().encode()
        for headers, status in (
            ([session, b"X-ZLayer-Sequence: 1"], b"200"),
            ([session, b"X-ZLayer-Sequence: 1"], b"200"),
            ([b"X-ZLayer-Session: 5", b"X-ZLayer-Sequence: 1"], b"409"),
            ([session, b"X-ZLayer-Sequence: x"], b"400"),
            ([session], b"400"),
        ):
            response = self.exchange(request(b"PUT /v1/kv/key", HOST, cluster, *headers, body=b"x"))
            self.assertIn(b" %b " % status, response[:14])
        delete = request(b"DELETE /v1/kv/key", HOST, cluster, session, b"X-ZLayer-Sequence: 1")
        self.assertIn(b" 409 ", self.exchange(delete)[:14])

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

    def test_non_leader_refuses_unforwarded_reads_but_serves_stale_ones(self) -> None:
        for leader, code in ((2, b"not_leader"), (None, b"no_leader")):
            self.direct.node.leader_id = self.standard.node.leader_id = leader
            self.assertIn(code, self.exchange(request(b"GET /v1/kv/key?forward=no")))
            self.assertIn(b"key_not_found", self.exchange(request(b"GET /v1/kv/none?stale=yes")))
            self.exchange(request(b"PUT /v1/kv/key", body=b"x"))

    def test_invalid_keys_and_options_are_refused(self) -> None:
        for line in (
            b"GET /v1/kv/",
            b"GET /v1/kv/a%",
            b"DELETE /v1/kv/%zz",
            b"GET /v1/kv/key?consistency=stale",
            b"GET /v1/kv/key?stale=maybe",
            b"GET /v1/kv/key?revision=9",
            b"GET /v1/kv/key?%ff%0a=1",
            b"GET /v1/kv/key?fast",
            b"DELETE /v1/kv/key?timeout=never",
            b"DELETE /v1/kv/key?forward=no&forward=no",
            b"DELETE /v1/kv/" + b"x" * 5000,
        ):
            self.assertIn(b" 4", self.exchange(request(line))[:14], line)
