"""The HTTP client: its calls over real sockets, and the error that each kind of failure becomes."""

import gc
import gzip
import tracemalloc
from typing import Any, cast

import pytest
from treq.testing import RequestTraversalAgent
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.error import CannotListenError
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock, deferLater
from twisted.logger import capturedLogs, eventAsText
from twisted.trial.unittest import SkipTest, SynchronousTestCase
from twisted.web.iweb import IAgent
from twisted.web.pages import notFound
from twisted.web.resource import Resource
from zope.interface import implementer

from zlayer_consensus._http import SiteLimits, _pool, limited_site
from zlayer_consensus._util.addresses import base_url
from zlayer_consensus.errors import (
    InvalidMessage,
    NodeStopped,
    PeerRefused,
    PeerUnreachable,
)
from zlayer_consensus.network import (
    Envelope,
    HttpNetwork,
    SnapshotChunk,
    raft_service_resource,
)
from zlayer_consensus.network._codec import decode_request, encode_reply
from zlayer_consensus.network._endpoints import ENDPOINTS
from zlayer_consensus.network._errors import encode_error
from zlayer_consensus.network._http import _client
from zlayer_consensus.raft import (
    NO_LOG,
    AppendRequest,
    Entry,
    HeartbeatReply,
    HeartbeatRequest,
    LogId,
    VoteRequest,
)
from zlayer_consensus.testing._contracts._network import ENVELOPE, REPLIES, REQUESTS, RecordingService

from ._helpers import GRANTED, LoopbackCase, Peer, http_response

VOTE = VoteRequest(5, LogId(4, 10), 3)
BEAT = HeartbeatRequest(5, 7, 9)


class Missing(Resource):
    """Responds with 404 for every child that was not added explicitly."""

    def getChild(self, path: bytes, request: Any) -> Any:
        return notFound()


class DeadConnectionTests(LoopbackCase):
    async def kernel_timeouts(self, name: str, connect_timeout: float) -> list[float]:
        """Make a call, and return the seconds of silence after which the kernel is told to close its connection."""
        timeouts: list[float] = []
        self.patch(_pool, "close_when_dead", lambda _socket, seconds: timeouts.append(seconds))
        await self.network.stop()
        self.network = HttpNetwork(self.reactor, clock=self.clock, connect_timeout=connect_timeout)
        await self.call(REQUESTS[name])
        return timeouts

    async def test_kernel_watches_forwarded_calls_for_the_connect_timeout_and_at_least_five_seconds(self) -> None:
        self.assertEqual(await self.kernel_timeouts("propose", 1.0), [5.0])
        self.assertEqual(await self.kernel_timeouts("operate", 20.0), [20.0])

    async def test_kernel_does_not_watch_other_calls(self) -> None:
        for name in ("vote", "append", "snapshot", "query"):
            self.assertEqual(await self.kernel_timeouts(name, 5.0), [], name)


class CallTests(LoopbackCase):
    async def test_both_ends_record_the_same_byte_counts_for_each_other(self) -> None:
        """A request that was not sent adds nothing to the counts."""
        for name in ("vote", "append"):
            await self.call(REQUESTS[name])
        await self.unreachable(self.call(VOTE, "127.0.0.1:1"), sent=False)
        here, caller, called = self.network.traffic, ENVELOPE.sender_id, ENVELOPE.target_id
        self.assertGreater(min(here.sent[called], here.received[called]), 50)
        self.assertEqual(here.sent, {called: self.served.received[caller]})
        self.assertEqual(here.received, {called: self.served.sent[caller]})

    async def test_connections_are_reused(self) -> None:
        """The client opens one connection for each lane, however many calls it makes, and a new one for each probe."""
        for _ in range(5):
            for request in REQUESTS.values():
                await self.call(request)
        self.assertEqual(self.made, len({endpoint.lane for endpoint in ENDPOINTS.values()} - {"probe"}) + 5)

    async def test_connections_are_not_logged(self) -> None:
        """Twisted logs each connection by default, and an unreachable peer is called several times a second."""
        port = self.reactor.listenTCP(0, Factory(), interface="127.0.0.1")
        closed_address = f"127.0.0.1:{port.getHost().port}"
        await port.stopListening()
        with capturedLogs() as events:
            self.listen(limited_site(Resource(), limits=self.site.limits, reactor=self.reactor))
            await self.call(REQUESTS["vote"])
            self.assertIn("refused", await self.unreachable(self.call(REQUESTS["vote"], closed_address), sent=False))
        self.assertEqual([line for line in map(eventAsText, events) if "factory" in line], [])

    @pytest.mark.slow
    async def test_bodies_are_freed_without_garbage_collection(self) -> None:
        """Snapshot chunks are sent faster than the collector runs, so neither side may keep them in cycles."""
        gc.disable()
        self.addCleanup(gc.enable)
        tracemalloc.start()
        self.addCleanup(tracemalloc.stop)
        chunk, traced = REQUESTS["snapshot"], []
        for _ in range(2):  # the first round fills caches and pools
            for _ in range(30):
                request = SnapshotChunk(chunk.term, chunk.last, chunk.digest, b"", 1, 2, bytes(256 << 10), False)
                await self.call(request)
                self.node.arrived.clear()
            traced.append(tracemalloc.get_traced_memory()[0])
        self.assertLess(traced[1] - traced[0], 2 << 20)

    async def test_oversized_request_fails_with_invalid_message_and_next_call_succeeds(self) -> None:
        """The refused request never reaches the node (A-10)."""
        entry = Entry.make(1, 5, 1, b"x" * (18 << 20))
        await self.assertFailure(self.call(AppendRequest(5, 1, 0, NO_LOG, (entry,), 0)), InvalidMessage)
        self.assertEqual(await self.call(REQUESTS["append"]), REPLIES["append"])
        self.assertEqual(len(self.node.arrived), 1)

    async def test_address_may_be_a_url_or_a_host_name(self) -> None:
        for address in (f"http://{self.address}", f"http://{self.address}/", f"http://{self.address}//"):
            self.assertEqual(await self.call(VOTE, address), REPLIES["vote"])
        self.assertEqual(await self.call(VOTE, f"localhost:{self.address.split(':')[1]}"), REPLIES["vote"])

    async def test_address_may_be_ipv6(self) -> None:
        try:
            port = self.reactor.listenTCP(0, self.site, interface="::1")
        except CannotListenError:
            raise SkipTest("this machine has no IPv6") from None
        self.addCleanup(port.stopListening)
        self.assertEqual(await self.call(VOTE, f"[::1]:{port.getHost().port}"), REPLIES["vote"])

    async def test_address_may_have_a_path_prefix(self) -> None:
        inner, outer = Resource(), Missing()
        inner.putChild(b"raft", raft_service_resource(self.node, clock=self.clock, insecure=True))
        outer.putChild(b"in ner", inner)
        self.address = self.listen(limited_site(outer, limits=SiteLimits(body=9999), reactor=self.reactor))
        address = self.address
        self.assertEqual(await self.call(VOTE, f"http://{address}/in ner"), REPLIES["vote"])
        self.assertEqual(await self.call(VOTE, f"http://{address}/in%20ner/"), REPLIES["vote"])
        error = await self.failing(self.call(VOTE, f"http://{address}/elsewhere"), InvalidMessage)
        self.assertIn("404", error.detail)


class DeadlineTests(LoopbackCase):
    async def test_timeout_without_a_reply_is_reported_as_sent(self) -> None:
        """The peer may have executed a request that timed out. The next call uses a new connection."""
        self.node.hold(VoteRequest)
        call = self.call(VOTE, timeout=0.75)
        await self.node.holds(1)
        self.clock.advance(0.74)
        self.assertFalse(call.called)
        self.clock.advance(0.01)
        self.assertIn("0.75 s", await self.unreachable(call, sent=True))
        self.assertEqual(await self.call(BEAT), REPLIES["heartbeat"])
        self.assertEqual(self.made, 2)

    async def test_call_times_out_if_reply_body_stalls(self) -> None:
        """The deadline covers the whole reply, not only its headers."""
        peer = Peer(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nabc")
        call = self.call(VOTE, self.listen(peer), timeout=1.0)
        await peer.asked
        # Let the bytes arrive. The result is the same if they have not.
        await deferLater(self.reactor, 0.01)
        self.clock.advance(1)
        self.assertIn("no reply within 1 s", await self.unreachable(call, sent=True))
        await peer.lost


class BadPeerTests(LoopbackCase):
    """Bad responses from a peer, a proxy or an unrelated server at the address."""

    async def test_truncated_reply_is_reported_as_unreachable(self) -> None:
        peer = Peer(b"HTTP/1.1 200 OK\r\nContent-Length: 100\r\n\r\nabc", close=True)
        self.assertIn("cut off", await self.unreachable(self.call(VOTE, self.listen(peer)), sent=True))

    async def test_reply_without_content_length_is_refused(self) -> None:
        """A body that ends with the connection may be truncated."""

        def reply(body: bytes) -> bytes:
            frame = decode_request("vote", body)
            return b"HTTP/1.1 200 OK\r\n\r\n" + encode_reply(ENVELOPE, GRANTED, frame.rpc)[1]

        await self.unreachable(self.call(VOTE, self.listen(Peer(reply, close=True))), sent=True)

    async def test_non_http_response_is_reported_as_unreachable(self) -> None:
        for nonsense in (b"\x16\x03\x01", b"SSH-2.0-x\r\n", b"HTTP/1.1 abc\r\n\r\n"):
            await self.unreachable(self.call(VOTE, self.listen(Peer(nonsense, close=True))), sent=True)
        self.flushLoggedErrors()

    async def test_oversized_reply_closes_connection_before_it_is_read(self) -> None:
        head = b"HTTP/1.1 200 OK\r\nContent-Length: 100000000\r\n\r\n"
        peer = Peer(head + b"x" * 5000)
        reason = await self.unreachable(self.call(VOTE, self.listen(peer)), sent=True)
        self.assertIn("larger", reason)
        await peer.lost

    async def test_oversized_error_response_is_refused(self) -> None:
        peer = Peer(http_response(b"x" * 20_000, b"400 Bad"))
        self.assertIn("larger", await self.unreachable(self.call(VOTE, self.listen(peer)), sent=True))

    async def test_compressed_reply_is_not_decompressed(self) -> None:
        bomb = http_response(gzip.compress(b"x" * 1_000_000), b"200 OK", b"Content-Encoding: gzip")
        peer = Peer(bomb)
        self.assertIn("invalid", await self.unreachable(self.call(VOTE, self.listen(peer)), sent=True))
        self.assertNotIn(b"accept-encoding", peer.requests[0].lower())

    async def test_undecodable_reply_is_reported_as_unreachable(self) -> None:
        for body in (b"", b"\xa0", b"<html>", encode_reply(ENVELOPE, REPLIES["append"], 1)[1]):
            reason = await self.unreachable(self.call(VOTE, self.listen(Peer(http_response(body)))), sent=True)
            self.assertIn("the reply is invalid: vote_reply", reason)

    async def test_reply_to_another_call_or_from_another_node_is_refused(self) -> None:
        """A caller must not act on a result that is not its own (J-41, J-12)."""
        other = Envelope(b"c" * 16, 1, b"1" * 16, 2, b"x" * 16, ENVELOPE.sender_run_id)

        def of_another_call(body: bytes) -> bytes:
            return http_response(encode_reply(ENVELOPE, GRANTED, decode_request("vote", body).rpc + 1)[1])

        def of_another_node(body: bytes) -> bytes:
            return http_response(encode_reply(other, GRANTED, decode_request("vote", body).rpc)[1])

        for reply in (of_another_call, of_another_node):
            reason = await self.unreachable(self.call(VOTE, self.listen(Peer(reply))), sent=True)
            self.assertIn("belongs to", reason)

    async def test_redirect_is_not_followed(self) -> None:
        """A redirect could send the request to a host that is not the member (A-30)."""
        peer = Peer(http_response(b"", b"307 Go", b"Location: http://%s/raft/vote" % self.address.encode()))
        await self.unreachable(self.call(VOTE, self.listen(peer)), sent=True)
        self.assertEqual(self.node.arrived, [])

    async def test_cookies_are_not_kept(self) -> None:
        def reply(body: bytes) -> bytes:
            frame = decode_request("vote", body)
            return http_response(encode_reply(ENVELOPE, GRANTED, frame.rpc)[1], b"200 OK", b"Set-Cookie: a=b; Path=/")

        peer = Peer(reply)
        address = self.listen(peer)
        for _ in range(2):
            self.assertEqual(await self.call(VOTE, address), GRANTED)
        self.assertEqual([b"cookie:" in request.lower() for request in peer.requests], [False, False])

    async def test_each_http_error_status_fails_the_call_with_the_matching_exception(self) -> None:
        """Without one of our error bodies, a 5xx status does not show whether the request was executed."""
        for status, kind in (
            (b"404 Not Found", InvalidMessage),
            (b"403 Forbidden", PeerRefused),
            (b"410 Gone", PeerUnreachable),
            (b"500 Oops", PeerUnreachable),
            (b"503 Busy", PeerUnreachable),
        ):
            await self.assertFailure(self.call(VOTE, self.listen(Peer(http_response(b"<html>", status)))), kind)
        _, stopped = encode_error(NodeStopped())
        await self.assertFailure(self.call(VOTE, self.listen(Peer(http_response(stopped, b"503 Busy")))), NodeStopped)

    async def test_client_reconnects_after_peer_closes_idle_connection(self) -> None:
        """The next call succeeds on a new connection, and the node receives its request only once."""
        await self.call(VOTE)
        [connection] = self.site._idle
        cast(Any, connection).close()
        while self.site.connections:
            await deferLater(self.reactor, 0.001)
        await deferLater(self.reactor, 0.01)
        self.assertEqual(await self.call(VOTE), REPLIES["vote"])
        self.assertEqual((self.made, len(self.node.arrived)), (2, 2))


class StopTests(LoopbackCase):
    async def test_stop_aborts_a_connection_that_still_has_unsent_data(self) -> None:
        """A peer that refused a large body and stopped reading must not delay the stop."""
        peer = Peer(http_response(b"", b"413 No", b"Connection: close"), at_head=True)
        entry = Entry.make(1, 5, 1, b"x" * (16 << 20))
        call = self.call(AppendRequest(5, 1, 0, NO_LOG, (entry,), 0), self.listen(peer))
        await self.failing(call, InvalidMessage)
        await self.network.stop()
        peer.resume()
        await peer.lost
        self.assertLess(peer.received, 16 << 20)


@implementer(IAgent)
class SilentAgent:
    """Never connects."""

    def __init__(self) -> None:
        self.cancelled = 0
        self.requests: list[Any] = []

    def request(self, method: bytes, uri: bytes, headers: Any = None, bodyProducer: Any = None) -> Deferred[Any]:
        self.requests.append((method, uri, headers, bodyProducer))
        return Deferred(self._cancel)

    def _cancel(self, _result: Deferred[Any]) -> None:
        self.cancelled += 1


class FakeAgentTests(SynchronousTestCase):
    """Uses fake agents, for cases that loopback sockets cannot produce."""

    def setUp(self) -> None:
        self.clock = Clock()
        self.silent = SilentAgent()
        self.lanes: list[str] = []

    def network(self, agent: IAgent) -> HttpNetwork:
        def factory(lane: str) -> IAgent:
            self.lanes.append(lane)
            return agent

        return HttpNetwork(self.clock, agent_factory=factory)

    def test_timeout_while_connecting_is_reported_as_not_sent(self) -> None:
        """Nothing was sent, so nothing was executed."""
        call = self.network(self.silent).call("node:1", ENVELOPE, VOTE, 0.5)
        self.clock.advance(0.5)
        self.assertIs(self.failureResultOf(call, PeerUnreachable).value.sent, False)
        self.assertEqual(self.silent.cancelled, 1)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_timeout_after_body_has_started_is_reported_as_sent(self) -> None:
        class Consumer:
            def write(self, data: bytes) -> None:
                """Discard the data."""

        call = self.network(self.silent).call("node:1", ENVELOPE, VOTE, 0.5)
        producer = self.silent.requests[0][3]
        producer.startProducing(Consumer())
        self.clock.advance(0.5)
        self.assertIs(self.failureResultOf(call, PeerUnreachable).value.sent, True)

    def test_each_lane_has_its_own_agent(self) -> None:
        network = self.network(self.silent)
        calls = [network.call("node:1", ENVELOPE, each, 1.0) for each in (*REQUESTS.values(), *REQUESTS.values())]
        self.assertEqual(sorted(self.lanes), sorted({endpoint.lane for endpoint in ENDPOINTS.values()}))
        stopped = network.stop()
        self.clock.advance(0)
        self.successResultOf(stopped)
        for call in calls:
            self.failureResultOf(call, PeerUnreachable)

    def test_invalid_addresses_fail_without_a_request(self) -> None:
        network = self.network(self.silent)
        for bad in (
            "",
            "node",
            "node:",
            ":1",
            "node:x",
            "node:99999999",
            "http://",
            "ftp://node:1",
            "http://user:secret@node:1",
            "node:1?x=y",
            "http://node:1/#x",
            "http://[::1",
            "::1:7000",
            "a b:1",
            "node:1/\nx",
        ):
            call = network.call(bad, ENVELOPE, VOTE, 1.0)
            error = self.failureResultOf(call, PeerUnreachable).value
            self.assertIs(error.sent, False, bad)
        self.assertEqual(self.silent.requests, [])
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_addresses_are_converted_to_urls(self) -> None:
        for address, url in (
            ("node:7000", "http://node:7000"),
            ("127.0.0.1:7000", "http://127.0.0.1:7000"),
            ("[::1]:7000", "http://[::1]:7000"),
            ("https://node.example", "https://node.example"),
            ("https://node.example:8443/a/b/", "https://node.example:8443/a/b"),
        ):
            self.assertEqual(base_url(address, url.partition(":")[0]), url)
        call = self.network(self.silent).call("http://[::1]:7000/a", ENVELOPE, VOTE, 1.0)
        self.assertEqual(self.silent.requests[0][1], b"http://[::1]:7000/a/raft/vote")
        self.clock.advance(1)
        self.failureResultOf(call, PeerUnreachable)

    def test_identity_headers_match_envelope(self) -> None:
        """The client caches these headers for each peer, so it must rebuild them when an identity changes."""
        network = self.network(self.silent)
        for envelope, target in (
            (ENVELOPE, b"2:" + b"32" * 16),
            (ENVELOPE, b"2:" + b"32" * 16),
            (Envelope(b"c" * 16, 1, b"1" * 16, 3, b"3" * 16, ENVELOPE.sender_run_id), b"3:" + b"33" * 16),
        ):
            call = network.call("node:1", envelope, VOTE, 1.0)
            headers = self.silent.requests[-1][2]
            self.assertEqual(headers.getRawHeaders(b"X-ZLayer-To"), [target])
            self.assertEqual(headers.getRawHeaders(b"X-ZLayer-From"), [b"1:" + b"31" * 16])
            self.assertEqual(headers.getRawHeaders(b"X-ZLayer-Cluster"), [b"63" * 16])
            self.assertEqual(headers.getRawHeaders(b"Content-Type"), [b"application/cbor"])
            call.cancel()
            self.failureResultOf(call, CancelledError)

    def test_client_falls_back_to_protocol_version_of_older_peer(self) -> None:
        """In a rolling upgrade, one call is refused and the later ones use the common version."""
        node, root = RecordingService(), Resource()
        root.putChild(b"raft", raft_service_resource(node, clock=self.clock, insecure=True))
        self.patch(_client, "PROTOCOL_VERSION", 2)
        self.patch(_client, "SUPPORTED_VERSIONS", range(1, 3))
        network = self.network(RequestTraversalAgent(root))
        error = self.failureResultOf(network.call("node:1", ENVELOPE, VOTE, 1.0), InvalidMessage).value
        self.assertIn("426", error.detail)
        self.assertEqual(self.successResultOf(network.call("node:1", ENVELOPE, VOTE, 1.0)), REPLIES["vote"])
        self.assertEqual(self.successResultOf(network.call("node:1", ENVELOPE, BEAT, 1.0)), HeartbeatReply(5, 9, 10, 7))
        self.assertEqual(len(node.arrived), 2)

    def test_calls_fail_if_there_is_no_common_protocol_version(self) -> None:
        root = Resource()
        root.putChild(b"raft", raft_service_resource(RecordingService(), clock=self.clock, insecure=True))
        self.patch(_client, "PROTOCOL_VERSION", 3)
        self.patch(_client, "SUPPORTED_VERSIONS", range(2, 4))
        network = self.network(RequestTraversalAgent(root))
        for _ in range(2):
            self.failureResultOf(network.call("node:1", ENVELOPE, VOTE, 1.0), InvalidMessage)
