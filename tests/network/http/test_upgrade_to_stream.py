"""Upgrading a connection to a stream: what the listener accepts, and how the client falls back."""

from __future__ import annotations

from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionDone
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.logger import capturedLogs
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.resource import Resource
from twisted.web.server import Site

from zlayer_consensus._http import LimitedSite
from zlayer_consensus.errors import ClusterMismatch, NodeRemoved, NodeStopped, PeerUnreachable
from zlayer_consensus.network import StreamNetwork, encode_reply, encode_request, raft_service_resource, raft_site
from zlayer_consensus.network._codec import decode_request
from zlayer_consensus.network._http._headers import identity_headers
from zlayer_consensus.network._stream._frames import NUMBERS, PING, PONG, REPLY, REQUEST, frame_header
from zlayer_consensus.raft import HeartbeatRequest
from zlayer_consensus.testing._contracts._network import ENVELOPE, REPLIES, REQUESTS

from ._helpers import FakeNode, LoopbackCase, Peer, http_response

VOTE_BODY = encode_request(ENVELOPE, REQUESTS["vote"], 7)[1]
VOTE = frame_header(REQUEST, NUMBERS["vote"], 0, 7, len(VOTE_BODY)) + VOTE_BODY
REPLY_BODY = encode_reply(ENVELOPE, REPLIES["vote"], 7)[1]
GRANTED = frame_header(REPLY, NUMBERS["vote"], 0, 7, len(REPLY_BODY)) + REPLY_BODY


class ListenerCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.node = FakeNode()
        self.node.reply = REPLIES["vote"]
        self.site: Site = raft_site(self.node, self.clock, insecure=True)
        self.headers = dict(identity_headers(ENVELOPE)) | {
            b"Host": b"node:7000",
            b"Connection": b"keep-alive, Upgrade",
            b"Upgrade": b"zlayer-raft",
            b"X-ZLayer-Raft-Protocol": b"1",
        }

    def connect(self) -> tuple[Any, StringTransport]:
        channel: Any = self.site.buildProtocol(IPv4Address("TCP", "127.0.0.1", 1))
        wire = StringTransport()
        channel.makeConnection(wire)
        return channel, wire

    def ask(self, start: bytes = b"GET /raft/stream", body: bytes = b"") -> tuple[Any, StringTransport]:
        channel, wire = self.connect()
        lines = [start + b" HTTP/1.1", *(b"%b: %b" % header for header in self.headers.items()), b"", body]
        channel.dataReceived(b"\r\n".join(lines))
        return channel, wire


class ListenerTests(ListenerCase):
    def test_upgraded_connection_serves_frames_without_request_timeout(self) -> None:
        channel, wire = self.ask()
        self.assertTrue(wire.value().startswith(b"HTTP/1.1 101 "), wire.value())
        self.assertTrue(wire.value().endswith(b"\r\n\r\n"))
        wire.clear()
        for _ in range(2):
            channel.dataReceived(VOTE + frame_header(PING, 0, 0, 1, 0))
            self.assertEqual(wire.value(), GRANTED + frame_header(PONG, 0, 0, 1, 0))
            wire.clear()
            self.clock.advance(60)  # longer than a request may take
        channel.connectionLost(Failure(ConnectionDone()))
        self.clock.advance(1000)
        self.assertFalse(wire.disconnecting)

    def test_stock_site_refuses_streams_but_serves_post_requests(self) -> None:
        """A plain twisted.web ``Site`` responds to an upgrade request with 501, and logs nothing."""
        root = Resource()
        root.putChild(b"raft", raft_service_resource(self.node, clock=self.clock, insecure=True))
        self.site = Site(root, reactor=self.clock)
        with capturedLogs() as events:
            self.assertTrue(self.ask()[1].value().startswith(b"HTTP/1.1 501 "))
        self.assertEqual(events, [])
        self.headers |= {b"Content-Type": b"application/cbor", b"Content-Length": b"%d" % len(VOTE_BODY)}
        self.assertTrue(self.ask(b"POST /raft/vote", VOTE_BODY)[1].value().endswith(REPLY_BODY))

    def test_refused_upgrade_gets_the_same_status_and_body_as_a_refused_post(self) -> None:
        """A refused caller never reaches the node."""
        for name, value in (
            (b"X-ZLayer-Cluster", b"zz"),
            (b"X-ZLayer-From", b"1"),
            (b"X-ZLayer-Raft-Protocol", b"2"),
            (b"X-ZLayer-Raft-Protocol", b"x"),
            (b"Host", b"a" * 70),
        ):
            good, self.headers[name] = self.headers[name], value
            self.assert_refused_alike()
            self.headers[name] = good
        for refusal in (ClusterMismatch("a", "b"), NodeRemoved(1), NodeStopped()):
            self.node.refusal = refusal
            self.assert_refused_alike()

    def assert_refused_alike(self) -> None:
        stream = self.ask()[1].value()
        lengths = {b"Content-Type": b"application/cbor", b"Content-Length": b"%d" % len(VOTE_BODY)}
        self.headers |= lengths
        post = self.ask(b"POST /raft/vote", VOTE_BODY)[1].value()
        for name in lengths:
            del self.headers[name]
        self.assertNotIn(b" 101 ", stream)
        self.assertEqual(stream.partition(b"\r\n")[0], post.partition(b"\r\n")[0])
        self.assertEqual(stream.partition(b"\r\n\r\n")[2], post.partition(b"\r\n\r\n")[2])
        self.assertEqual(self.node.asked, [])

    def test_malformed_upgrade_requests_are_refused(self) -> None:
        self.assertIn(b" 405 ", self.ask(b"DELETE /raft/stream")[1].value())
        for name, value in ((b"Upgrade", b"websocket"), (b"Connection", b"keep-alive")):
            good, self.headers[name] = self.headers[name], value
            self.assertIn(b" 400 ", self.ask()[1].value())
            self.headers[name] = good
        self.headers[b"Transfer-Encoding"] = b"chunked"
        self.assertIn(b" 400 ", self.ask(body=b"0\r\n\r\n" + VOTE)[1].value())

    def test_data_sent_before_upgrade_response_closes_connection(self) -> None:
        """The caller cannot know yet whether it will get a stream, so the data is ambiguous."""
        for behind in (VOTE, VOTE * 1000, b"GET /raft/stream HTTP/1.1\r\n\r\n"):
            site: Any = self.site
            channel, wire = self.ask(body=behind)
            self.assertTrue(wire.disconnecting)
            self.assertEqual((site.admission.kept, self.node.asked), (0, []))
            channel.connectionLost(Failure(ConnectionDone()))

    def test_stream_requests_wait_for_the_next_turn_when_the_site_time_budget_is_used_up(self) -> None:
        site: Any = self.site
        streams = [self.ask() for _ in range(2)]
        for _, wire in streams:
            wire.clear()
        while not site.admission.budget.over:
            self.clock.rightNow += 1.0
        for channel, _ in streams:
            channel.dataReceived(VOTE)
        self.assertEqual([wire.value() for _, wire in streams], [b"", b""])
        self.clock.advance(0)
        self.assertEqual([wire.value() for _, wire in streams], [GRANTED, GRANTED])

    def test_streams_count_towards_connection_and_memory_limits(self) -> None:
        """The site includes streams in both totals, and closes the least recently used stream to make room."""
        site: Any = self.site
        assert isinstance(site, LimitedSite)
        streams = [self.ask() for _ in range(2)]
        self.assertEqual(site.connections, 2)
        for channel, _ in reversed(streams):
            channel.dataReceived(VOTE[:100])
        self.assertEqual(site.admission.kept, 200)
        self.assertTrue(site._make_room(""))
        self.assertEqual([wire.disconnecting for _, wire in streams], [False, True])
        for channel, _ in streams:
            channel.connectionLost(Failure(ConnectionDone()))
        self.assertEqual((site.connections, site.admission.kept), (0, 0))


class ClientTests(LoopbackCase):
    """``StreamNetwork`` opens streams over loopback sockets, and uses single HTTP requests while it has none."""

    def setUp(self) -> None:
        super().setUp()
        self.network = StreamNetwork(self.reactor, clock=self.clock)

    async def attempt(self) -> None:
        """Wait until the attempt to open a stream has ended."""
        for link in self.network._pool._links.values():  # type: ignore[attr-defined]
            if link.attempt is not None:
                ended = link.attempt
                link.attempt.addBoth(lambda _: None)
                await ended

    async def test_calls_switch_from_http_to_a_stream_once_it_is_open(self) -> None:
        self.assertEqual(self.network.transport(self.address), "http")
        await self.call(REQUESTS["vote"])
        await self.attempt()
        self.assertEqual(self.network.transport(self.address), "stream")
        for _ in range(5):
            self.assertEqual(await self.call(REQUESTS["heartbeat"]), REPLIES["heartbeat"])
        self.assertEqual(self.made, 2)

    async def test_late_http_response_does_not_replace_a_stream_that_was_opened_meanwhile(self) -> None:
        self.node.hold(HeartbeatRequest)
        slow = self.call(REQUESTS["heartbeat"])
        await self.node.holds(1)
        await self.call(REQUESTS["vote"])
        await self.attempt()
        self.assertEqual(self.made, 3)
        self.node.held[0][1].callback(REPLIES["heartbeat"])
        await slow
        await self.attempt()
        await self.call(REQUESTS["vote"])
        self.assertEqual(self.made, 3)

    async def test_burst_of_queries_waits_for_one_stream_if_the_peer_has_accepted_another(self) -> None:
        await self.call(REQUESTS["vote"])
        await self.attempt()
        for reply in [self.call(REQUESTS["query"]) for _ in range(40)]:
            self.assertEqual(await reply, REPLIES["query"])
        self.assertEqual(self.made, 3)

    async def test_query_is_sent_alone_if_its_stream_is_refused_and_fails_in_time_if_that_hangs(self) -> None:
        await self.call(REQUESTS["vote"])
        await self.attempt()
        opening: Deferred[object] = Deferred()
        self.patch(self.network._pool, "_connect", lambda *_: opening)  # type: ignore[attr-defined]
        hurried, patient = (self.network.call(self.address, ENVELOPE, REQUESTS["query"], each) for each in (1, 9))
        self.clock.advance(1)
        self.assertFalse(self.failureResultOf(hurried, PeerUnreachable).value.sent)
        opening.errback(ConnectionError())
        self.assertEqual(await patient, REPLIES["query"])

    async def test_peer_without_streams_is_logged_once(self) -> None:
        """Each lane tries to open its own stream, but one log line is enough."""
        name = ""

        def reply(body: bytes) -> bytes:
            if not body:
                return http_response(b"", b"404 Not Found")
            return http_response(encode_reply(ENVELOPE, REPLIES[name], decode_request(name, body).rpc)[1])

        address = self.listen(Peer(reply))
        with capturedLogs() as events:
            for name in ("vote", "append") * 5:
                await self.call(REQUESTS[name], address)
                await self.attempt()
                self.clock.advance(5)
        self.assertEqual(sum("accepts no stream" in event["log_format"] for event in events), 1)

    async def test_peer_without_streams_is_retried_with_backoff(self) -> None:
        """The delay between upgrade attempts grows, and calls are sent as single HTTP requests in the meantime."""

        def reply(body: bytes) -> bytes:
            if not body:
                return http_response(b"", b"404 Not Found")
            return http_response(encode_reply(ENVELOPE, REPLIES["vote"], decode_request("vote", body).rpc)[1])

        peer = Peer(reply)
        address = self.listen(peer)
        asked = []
        for _ in range(12):
            self.assertEqual(await self.call(REQUESTS["vote"], address), REPLIES["vote"])
            await self.attempt()
            asked.append(sum(b"GET /raft/stream" in head for head in peer.requests))
            self.clock.advance(0.6)
        self.assertEqual(asked, [1, 1, 2, 2, 2, 2, 3, 3, 3, 3, 3, 3])
        self.assertEqual(self.network.transport(address), "http")
