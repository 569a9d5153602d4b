"""The HTTP service: the checks that a request must pass before it reaches the node, and the responses."""

import subprocess
import sys
from typing import Any

import cbor2
import pytest
from treq.testing import StubTreq
from twisted.internet.address import IPv4Address
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.internet.testing import EventLoggingObserver, StringTransport
from twisted.logger import globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.resource import Resource
from twisted.web.server import Site

from tests.kits.web.heads import head_for
from zlayer_consensus.errors import (
    NO_CLUSTER_YET,
    ClusterMismatch,
    NodeRemoved,
    NodeStopped,
    Overloaded,
    TargetMismatch,
)
from zlayer_consensus.network import (
    Envelope,
    RpcReply,
    raft_service_resource,
    request_limits,
)
from zlayer_consensus.network._codec import encode_request
from zlayer_consensus.raft import NO_LOG, AppendRequest, Entry, LogId, VoteRequest
from zlayer_consensus.testing._contracts._network import ENVELOPE, REPLIES

from ... import ROOT
from ._helpers import GRANTED, FakeNode

VOTE = VoteRequest(5, LogId(4, 10), 3)


class ServiceTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode()
        self.resource = raft_service_resource(self.node, clock=self.clock, insecure=True)
        root = Resource()
        root.putChild(b"raft", self.resource)
        self.http: Any = StubTreq(root)
        self.root = root
        self.events = EventLoggingObserver.createWithCleanup(self, globalLogPublisher)  # type: ignore[arg-type]  # any test case will do
        self.path = "vote"
        self.body = encode_request(ENVELOPE, VOTE, 7)[1]
        self.headers = {
            "Content-Type": "application/cbor",
            "X-ZLayer-Raft-Protocol": "1",
            "X-ZLayer-Cluster": "63" * 16,
            "X-ZLayer-From": "1:" + "31" * 16,
            "X-ZLayer-To": "2:" + "32" * 16,
        }

    def send(self, method: str = "POST", url: str | None = None) -> Any:
        """Send ``self.body`` with ``self.headers``; return the response."""
        response = self.http.request(
            method, url or f"http://node/raft/{self.path}", data=self.body, headers=self.headers
        )
        self.http.flush()
        return self.successResultOf(response)

    def read(self, response: Any) -> bytes:
        body: bytes = self.successResultOf(response.content())
        self.assertEqual(response.length, len(body))
        self.assertEqual(response.headers.getRawHeaders("Content-Type"), ["application/cbor"])
        self.assertNotIn(b"Traceback", body)
        return body

    def assert_refused(self, status: int, code: str, response: Any = None, asked: int = 0) -> Any:
        """Send the request, and check that it gets this error response in the standard format."""
        response = response or self.send()
        body = self.read(response)
        self.assertEqual(response.code, status, body)
        error = cbor2.loads(body)
        self.assertEqual(set(error), {"code", "message", "attributes"})
        self.assertEqual(error["code"], code)
        self.assertEqual(len(self.node.asked), asked)
        self.assertEqual(self.flushLoggedErrors(), [])
        return response


class ResponseTests(ServiceTestCase):
    def test_temporary_refusals_have_retry_after_header(self) -> None:
        for error, status in (
            (ClusterMismatch("aa", "bb"), 412),
            (NodeStopped(), 503),
            (Overloaded("appends", 8), 429),
        ):
            self.node.reply, self.node.asked = error, []
            response = self.assert_refused(status, error.code, asked=1)
            retry = response.headers.getRawHeaders("Retry-After")
            self.assertEqual(retry, ["1"] if status in (429, 503) else None)

    def test_reply_of_wrong_type_is_logged_and_becomes_status_500(self) -> None:
        self.node.reply = REPLIES["append"]
        self.assertEqual(self.send().code, 500)
        self.assertEqual(len(self.flushLoggedErrors(TypeError)), 1)


class RawConnectionTests(SynchronousTestCase):
    """Requests that treq cannot send, and errors after the connection was lost."""

    def setUp(self) -> None:
        self.node = FakeNode()
        self.node.reply = self.waiting = Deferred[RpcReply]()
        self.cancelled: list[object] = []
        root = Resource()
        root.putChild(b"raft", raft_service_resource(self.node, clock=Clock(), insecure=True))
        site = Site(root, reactor=Clock())
        self.channel = site.buildProtocol(IPv4Address("TCP", "127.0.0.1", 1))
        self.transport = StringTransport()
        self.channel.makeConnection(self.transport)
        self.body = encode_request(ENVELOPE, VOTE, 7)[1]

    def send(self, lengths: bytes | None = None) -> None:
        if lengths is None:
            lengths = b"Content-Length: %d\r\n" % len(self.body)
        self.channel.dataReceived(
            b"POST /raft/vote HTTP/1.1\r\nHost: node\r\nContent-Type: application/cbor\r\n"
            b"X-ZLayer-Raft-Protocol: 1\r\nX-ZLayer-Cluster: %s\r\nX-ZLayer-From: 1:%s\r\nX-ZLayer-To: 2:%s\r\n"
            b"%s\r\n" % (b"63" * 16, b"31" * 16, b"32" * 16, lengths) + self.body
        )

    def status(self) -> bytes:
        line: bytes = self.transport.value().split(b"\r\n")[0]
        return line

    def hang_up(self) -> None:
        from twisted.internet.error import ConnectionLost
        from twisted.python.failure import Failure

        self.channel.connectionLost(Failure(ConnectionLost()))

    def test_request_without_content_length_is_refused(self) -> None:
        """The size of the body must be known so that it can be limited (A-12)."""
        self.body = b""
        self.send(b"")
        self.assertIn(b"411", self.status())
        self.assertIn(b"length_required", self.transport.value())
        self.assertEqual(self.node.asked, [])

    def test_chunked_request_is_accepted(self) -> None:
        body = self.body
        self.body = b"%x\r\n%s\r\n%x\r\n%s\r\n0\r\n\r\n" % (9, body[:9], len(body) - 9, body[9:])
        self.send(b"Transfer-Encoding: chunked\r\n")
        self.assertEqual(self.node.asked, [(ENVELOPE, VOTE)])
        self.waiting.callback(GRANTED)
        self.assertIn(b"200", self.status())

    def test_refusal_after_caller_has_disconnected_logs_no_error(self) -> None:
        """There is no connection left to write the response to (A-17)."""
        self.send()
        self.hang_up()
        self.waiting.errback(ClusterMismatch("aa", "bb"))
        self.assertEqual(self.flushLoggedErrors(), [])

    def test_bug_after_caller_has_disconnected_is_still_logged(self) -> None:
        """A lost connection must not hide an unexpected exception (A-17)."""
        self.send()
        self.hang_up()
        self.waiting.errback(ValueError("broken"))
        self.assertEqual(len(self.flushLoggedErrors(ValueError)), 1)

    def test_cancellation_inside_node_becomes_status_500(self) -> None:
        """A caller that has not cancelled its request is still waiting for a response."""
        self.send()
        self.waiting.errback(CancelledError())
        self.assertIn(b"500", self.status())
        self.flushLoggedErrors(CancelledError)


class RefusalTests(ServiceTestCase):
    """Requests from broken or hostile clients, none of which may reach the node."""

    def test_unknown_paths_get_404(self) -> None:
        """Even paths that Klein would normalize, redirect or fail on get a plain 404 (A-05)."""
        for path in (
            "",
            "/",
            "/vote/",
            "//vote",
            "/vote/x",
            "/full-snapshot",
            "/VOTE",
            "/%ff",
            "/vote%00",
            "/a%2fvote",
        ):
            self.assert_refused(404, "not_found", self.send(url=f"http://node/raft{path}"))
            self.flushLoggedErrors()

    def test_methods_other_than_post_get_405(self) -> None:
        """The ``Allow`` header names the only supported method (A-05)."""
        for method in ("GET", "PUT", "DELETE", "PATCH", "OPTIONS", "BREW"):
            response = self.assert_refused(405, "method_not_allowed", self.send(method))
            self.assertEqual(response.headers.getRawHeaders("Allow"), ["POST"])

    def test_wrong_content_type_gets_415(self) -> None:
        """Only ``application/cbor``, without parameters, is accepted (A-06)."""
        for bad in ("text/plain", "application/json", "multipart/mixed; boundary=x", "application/cbor; x=y", ""):
            self.headers["Content-Type"] = bad
            self.assert_refused(415, "unsupported_type")
        del self.headers["Content-Type"]
        self.assert_refused(415, "unsupported_type")

    def test_compressed_request_gets_415(self) -> None:
        """A small compressed body could expand to any size (A-06)."""
        for bad in ("gzip", "deflate", "identity, gzip"):
            self.headers["Content-Encoding"] = bad
            self.assert_refused(415, "unsupported_encoding")

    def test_missing_or_malformed_protocol_header_gets_400(self) -> None:
        """The version must be a plain decimal number (A-07)."""
        for bad in ("", "one", "-1", "01", "1.0", "1" * 5000, "١"):
            self.headers["X-ZLayer-Raft-Protocol"] = bad
            self.assert_refused(400, "bad_header")
        del self.headers["X-ZLayer-Raft-Protocol"]
        self.assert_refused(400, "bad_header")

    def test_unsupported_protocol_version_gets_426(self) -> None:
        """The response lists the supported versions (A-07)."""
        self.headers["X-ZLayer-Raft-Protocol"] = "2"
        response = self.assert_refused(426, "unsupported_protocol")
        self.assertEqual(response.headers.getRawHeaders("X-ZLayer-Raft-Protocol"), ["1-1"])

    def test_wrong_identity_headers_get_400(self) -> None:
        """Each identity header must appear once, in canonical form, and match the body (A-09)."""
        for name, bad in (
            ("X-ZLayer-Cluster", ["64" * 16, "63" * 15, "6363", "-", "", "63" * 15 + "6A"]),
            ("X-ZLayer-From", ["3:" + "31" * 16, "1:" + "32" * 16, "1", "01:" + "31" * 16, "1:-", "+1:" + "31" * 16]),
            ("X-ZLayer-To", ["1:" + "32" * 16, "2:" + "31" * 16, "2", "0:-", "2:" + "32" * 16 + " "]),
        ):
            good = self.headers[name]
            for value in bad:
                if value.strip() == good:
                    continue
                self.headers[name] = value
                self.assert_refused(400, "bad_header")
            del self.headers[name]
            self.assert_refused(400, "bad_header")
            self.headers[name] = [good, good]  # type: ignore[assignment]
            self.assert_refused(400, "bad_header")
            self.headers[name] = good
        self.assertEqual(self.send().code, 200)

    def test_request_whose_sender_is_its_target_gets_400(self) -> None:
        """A node never sends itself a vote request (A-08)."""
        self.body = encode_request(Envelope(b"c" * 16, 2, b"2" * 16, 2, b"2" * 16, ENVELOPE.sender_run_id), VOTE, 7)[1]
        self.headers["X-ZLayer-From"] = "2:" + "32" * 16
        self.assert_refused(400, "invalid_message")

    def test_unknown_sender_is_passed_on_to_node(self) -> None:
        """A lagging voter may not know its new leader yet (A-08)."""
        self.body = encode_request(Envelope(b"c" * 16, 99, b"9" * 16, 2, b"2" * 16, ENVELOPE.sender_run_id), VOTE, 7)[1]
        self.headers["X-ZLayer-From"] = "99:" + "39" * 16
        self.assertEqual(self.send().code, 200)

    def test_body_of_unadmitted_sender_is_not_decoded(self) -> None:
        """The node refuses the sender from the headers alone, so the invalid body causes no decoding error."""
        self.body = b"\x80" * 4000
        for error, status in ((ClusterMismatch("aa", "bb"), 412), (NodeRemoved(1), 410), (NodeStopped(), 503)):
            self.node.refusal = error
            self.assert_refused(status, error.code)
        self.node.refusal = None
        self.assert_refused(400, "invalid_message")

    def test_malformed_bodies_get_400(self) -> None:
        """A body that the codec refuses never reaches the node. The codec tests have more (A-18 to A-22, A-24)."""
        good = self.body
        for bad in (
            good[:-1],
            good + b"\0",
            good * 2,
            b"\x81" * 4000 + b"\0",
            b"\xd8\x1c\x81\xd8\x1d\x00",
            b"\xff",
            cbor2.dumps([True, *cbor2.loads(good)[1:]]),
            cbor2.dumps([2, *cbor2.loads(good)[1:]]),
        ):
            self.body = bad
            self.assert_refused(400, "invalid_message")
        self.body = encode_request(ENVELOPE, VoteRequest(1 << 62, NO_LOG, 1), 1)[1]
        self.assert_refused(400, "invalid_message")
        gap = AppendRequest(5, 1, 0, NO_LOG, (Entry.make(2, 5, 1),), 0)
        self.path, self.body = "append", encode_request(ENVELOPE, gap, 1)[1]
        self.assert_refused(400, "invalid_message")

    def test_body_of_another_rpc_gets_400(self) -> None:
        self.path = "append"
        self.assert_refused(400, "invalid_message")

    def test_empty_body_gets_400(self) -> None:
        """An empty body is refused like any other malformed message (A-18)."""
        self.body = b""
        self.assert_refused(400, "invalid_message")

    def test_oversized_body_gets_413_on_a_stock_site(self) -> None:
        """A plain site has already read the body, so the resource applies each RPC's limit before decoding (A-10)."""
        self.body = b"x" * 4097
        self.assert_refused(413, "body_too_large")
        self.path = "append"
        self.assert_refused(400, "invalid_message")
        self.body = b"x" * (request_limits()["append"] + 1)
        self.assert_refused(413, "body_too_large")

    def test_request_with_origin_header_gets_403(self) -> None:
        """A web page can reach the node by DNS rebinding, but cannot omit the ``Origin`` header."""
        self.headers["Origin"] = "http://evil.example:7000"
        self.assert_refused(403, "foreign_origin")

    def test_malformed_host_header_gets_400(self) -> None:
        """Klein would respond to a malformed host name with status 500 and a traceback."""
        for host in (
            "a" * 64,
            "a" * 64 + ".example",
            "é",
            "a..b",
            ".a",
            "a b",
            "a/b",
            "[::1",
            "a:port",
            "a." * 200,
            "",
        ):
            self.headers["Host"] = host
            self.assert_refused(400, "bad_header")
        for host in ("node", "node:7000", "node.example.", "127.0.0.1:1", "[::1]:7000", "[::1]", "xn--a", "node_1"):
            self.headers["Host"] = host
            self.assertEqual(self.send().code, 200, host)
            self.assertEqual(self.flushLoggedErrors(), [])

    def test_adding_a_child_to_the_raft_resource_raises_type_error(self) -> None:
        self.assertRaises(TypeError, self.resource.putChild, b"x", Resource())


class LogTests(ServiceTestCase):
    """Refusals are logged at a limited rate, and without the contents of the body."""

    def lines(self) -> list[str]:
        from twisted.logger import formatEvent

        return [formatEvent(event) for event in self.events if event["log_namespace"].startswith("zlayer_consensus")]

    def test_refusals_are_logged_once_in_ten_seconds(self) -> None:
        self.body = b"secret bytes"
        for _ in range(50):
            self.assert_refused(400, "invalid_message")
        [line] = self.lines()
        self.assertNotIn("secret", line)
        self.assertIn("12 bytes", line)
        self.assertIn("SHA-256 ", line)
        self.clock.advance(10)
        self.send()
        self.assertIn("49 more", self.lines()[1])
        self.assertEqual(len(self.lines()), 2)

    def test_refusal_by_node_is_logged(self) -> None:
        self.node.reply = ClusterMismatch("aa", "bb")
        self.send()
        [line] = self.lines()
        self.assertIn("cluster id bb is not ours", line)

    def test_message_that_arrives_just_before_the_node_has_adopted_its_cluster_is_not_logged(self) -> None:
        self.node.reply = ClusterMismatch(NO_CLUSTER_YET, "bb")
        self.assertEqual((self.send().code, self.lines()), (412, []))

    def test_message_for_another_id_is_logged_unless_the_node_is_changing_between_the_two(self) -> None:
        for own, target, count in ((4, 1004, 0), (2004, 4, 0), (4, 1005, 1)):
            self.node.reply = TargetMismatch(own, target)
            self.send()
            self.assertEqual(len(self.lines()), count)

    def test_request_path_cannot_inject_lines_into_log(self) -> None:
        """Control characters from a peer must not reach the log (A-34)."""
        self.send(url="http://node/raft/%0a%1b[31mvote")
        self.assertTrue(all(line.isprintable() for line in self.lines()), self.lines())
        self.assertEqual(len(self.lines()), 1)

    def test_successful_requests_are_not_logged(self) -> None:
        for _ in range(3):
            self.send()
        self.assertEqual(self.lines(), [])


class LimitTests(SynchronousTestCase):
    def test_each_rpc_path_has_its_own_body_limit_and_other_paths_accept_no_body(self) -> None:
        limits = request_limits()
        resource = raft_service_resource(FakeNode(), clock=Clock(), insecure=True)

        def limit(path: bytes) -> int:
            return resource.route(head_for(b"POST " + path)).body_limit

        self.assertEqual({name: limit(b"/raft/" + name.encode()) for name in limits}, limits)
        self.assertEqual(limit(b"/raft/append?x=y"), limits["append"])
        for path in (b"/", b"/raft/", b"/raft/other", b"/append", b"/raft/append/", b"/raft%2Fappend"):
            self.assertEqual(limit(path), 0)
        self.assertEqual(limit(b"/x/raft/vote"), limits["vote"])


class ImportTests(SynchronousTestCase):
    def run_python(self, program: str) -> str:
        root = ROOT
        program = f"import sys; sys.path.insert(0, {str(root)!r})\n{program}\n"
        program += "print('loaded:', *sorted({'klein', 'twisted.internet.reactor'} & set(sys.modules)))"
        done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=True)
        return done.stdout.strip()

    @pytest.mark.slow
    def test_import_does_not_install_a_reactor(self) -> None:
        self.assertEqual(self.run_python("import zlayer_consensus.network, zlayer_consensus.testing"), "loaded:")

    @pytest.mark.slow
    def test_client_and_site_need_no_global_reactor(self) -> None:
        program = (
            "from twisted.internet.task import Clock\nfrom twisted.web.resource import Resource\n"
            "from zlayer_consensus.network import *\nfrom zlayer_consensus._http import *\n"
            "HttpNetwork(Clock()); limited_site(Resource(), limits=SiteLimits(body=0), reactor=Clock())"
        )
        self.assertEqual(self.run_python(program), "loaded:")
