"""Tests for pooled connections that a NAT has silently dropped. Only the first one may cost a timeout."""

from __future__ import annotations

import os
import tempfile
from select import select
from typing import Any, cast

import pytest
from twisted.internet import reactor as _reactor
from twisted.internet import tcp
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import Clock, deferLater
from twisted.trial.unittest import TestCase

from tests.kits.network.relay import Relay
from zlayer_consensus.errors import PeerUnreachable
from zlayer_consensus.network import HttpNetwork, RpcReply, StreamNetwork, raft_site
from zlayer_consensus.network._endpoints import ENDPOINT_OF
from zlayer_consensus.raft import AppendRequest, Entry, EntryKind, LogId
from zlayer_consensus.testing._contracts._network import ENVELOPE, REPLIES, REQUESTS, RecordingService
from zlayer_consensus.tls import CertificateAuthority, PeerTls

reactor: Any = _reactor


class RelayedTestCase(TestCase):
    timeout = 30
    kind: type[HttpNetwork] = HttpNetwork

    def setUp(self) -> None:
        self.clock = Clock()
        self.service = RecordingService()
        self.site = raft_site(self.service, reactor, insecure=True)
        tls = self.tls()
        port = reactor.listenTCP(0, tls.listen(self.site, reactor) if tls else self.site, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.relay = Relay(reactor, f"127.0.0.1:{port.getHost().port}")
        self.network = self.kind(reactor, clock=self.clock, tls=tls)
        self.addCleanup(lambda: Deferred.fromCoroutine(self.close()))

    def tls(self) -> PeerTls | None:
        return None

    async def close(self) -> None:
        await self.network.stop()
        await self.relay.close()
        # The site keeps a half-closed connection open for ten seconds while a reply is outstanding.
        for request, reply in self.service.held:
            if not reply.called:
                reply.callback(REPLIES[ENDPOINT_OF[type(request)].name])
        while self.site.connections:
            await deferLater(reactor, 0.001)

    def call(self, name: str, timeout: float = 1.0) -> Deferred[RpcReply]:
        return self.network.call(self.relay.address, ENVELOPE, REQUESTS[name], timeout)


class EarlySendingTests(RelayedTestCase):
    """A node goes on to apply entries in the turn in which it has sent a message. Its peer should not wait for that."""

    def assert_data_arrives_without_a_turn(self) -> None:
        connections = [each for each in reactor.getReaders() if isinstance(each, tcp.Connection)]
        self.assertTrue(select(connections, [], [], 10)[0])

    async def test_request_and_reply_are_sent_before_the_turn_ends(self) -> None:
        await self.call("append")
        await deferLater(reactor, 0)
        self.service.hold()
        call = self.call("append")
        self.assert_data_arrives_without_a_turn()
        await self.service.holds(1)
        await deferLater(reactor, 0)
        self.service.held[0][1].callback(REPLIES["append"])
        self.assert_data_arrives_without_a_turn()
        self.assertEqual(await call, REPLIES["append"])

    async def test_request_is_sent_before_the_turn_ends_after_a_body_that_has_filled_the_buffer(self) -> None:
        """The body is a single chunk, which exceeds Twisted's buffer of 64 KiB only together with the headers."""
        large = AppendRequest(5, 2, 3, LogId(4, 10), (Entry.make(11, 4, EntryKind.COMMAND, bytes(65_350)),), 11)
        await self.network.call(self.relay.address, ENVELOPE, large, 10)
        await deferLater(reactor, 0)
        call = self.call("append")
        self.assert_data_arrives_without_a_turn()
        await call


class SilentlyDroppedConnectionTests(RelayedTestCase):
    async def test_heartbeat_timeout_fails_a_pending_call_early(self) -> None:
        """A heartbeat timeout suggests that all connections are dead, so the other calls do not wait 600 s."""
        await gatherResults([self.call("append"), self.call("query"), self.call("heartbeat")])
        self.clock.advance(1)
        self.relay.forget()
        query, *calls = [self.call("query", 600.0), self.call("append", 600.0), self.call("heartbeat")]
        self.clock.pump([1, 1])
        for call in calls:
            self.failureResultOf(call, PeerUnreachable)
        self.clock.advance(3)
        self.failureResultOf(query, PeerUnreachable)

    async def test_late_call_does_not_fail_the_forwarded_calls_to_a_slow_peer(self) -> None:
        names = ["propose", "outcomes", "query", "read-index"]
        self.service.hold()
        calls = []
        for count, name in enumerate([*names, "status"], 1):
            calls.append(self.call(name, 10.0 if name in names else 0.75))
            await self.service.holds(count)
        self.clock.pump([0.75] * 6)
        self.failureResultOf(calls.pop(), PeerUnreachable)
        for name, (_, reply) in zip(names, self.service.held, strict=False):
            reply.callback(REPLIES[name])
        self.assertEqual(await gatherResults(calls), [REPLIES[name] for name in names])

    async def test_heartbeat_timeout_does_not_fail_a_large_append_or_an_operation(self) -> None:
        """The end of a large request may still be on a slow link, and an operation may wait for a new member."""
        large = AppendRequest(5, 2, 3, LogId(4, 10), (Entry.make(11, 4, EntryKind.COMMAND, bytes(100_000)),), 11)
        self.service.hold()
        calls = [self.network.call(self.relay.address, ENVELOPE, large, 5.0), self.call("operate", 300.0)]
        await self.service.holds(2)
        self.clock.advance(1)
        late = self.call("heartbeat")
        await self.service.holds(3)
        self.clock.pump([1, 1, 1])
        self.failureResultOf(late, PeerUnreachable)
        for request, reply in self.service.held[:2]:
            reply.callback(REPLIES["append" if isinstance(request, AppendRequest) else "operate"])
        self.assertEqual(await gatherResults(calls), [REPLIES["append"], REPLIES["operate"]])

    @pytest.mark.slow
    async def test_one_timeout_closes_all_pooled_connections_to_the_peer(self) -> None:
        names = ["append"] * 10 + ["vote"] * 3
        await gatherResults([self.call(name) for name in names])
        self.relay.forget()
        lost = self.call("append")
        self.clock.advance(1)
        calls = [self.call(name) for name in names]
        await self.assertFailure(lost, PeerUnreachable)
        self.assertEqual(await gatherResults(calls), [REPLIES[name] for name in names])

    async def test_timeout_does_not_close_a_connection_that_got_a_reply_since_the_call_started(self) -> None:
        """A peer with a slow disk must not force a new handshake for each heartbeat."""
        await self.call("heartbeat")
        self.service.hold(AppendRequest)
        slow = self.call("append")
        await self.service.holds(1)
        await self.call("heartbeat")
        self.clock.advance(1)
        await self.assertFailure(slow, PeerUnreachable)
        await self.call("heartbeat")
        self.assertEqual(self.relay.accepted, 2)


class SilentlyDroppedTlsConnectionTests(SilentlyDroppedConnectionTests):
    def tls(self) -> PeerTls:
        directory = self.enterContext(tempfile.TemporaryDirectory())
        CertificateAuthority(directory).issue({"node-1": []})
        return PeerTls(
            *(os.path.join(directory, "node-1", f"{kind}.pem") for kind in ("certificate", "key", "authority"))
        )

    async def test_call_timeout_restarts_when_the_request_is_sent_after_the_handshake(self) -> None:
        """On a high-latency link, the handshake and the reply can each take most of the timeout."""
        self.service.hold()
        self.relay.received = lambda: self.clock.advance(0.9 - min(0.9, self.clock.seconds()))
        call = self.call("heartbeat")
        await self.service.holds(1)
        self.clock.advance(0.9)
        self.service.held[0][1].callback(REPLIES["heartbeat"])
        self.assertEqual(await call, REPLIES["heartbeat"])


class SilentlyDroppedStreamTests(RelayedTestCase):
    kind = StreamNetwork

    async def open_streams(self, *names: str) -> list[Any]:
        await gatherResults([self.call(name) for name in names])
        streams: Any = self.network._pool._streams  # type: ignore[attr-defined]
        while len(streams) < len(names):
            await deferLater(reactor, 0.001)
        await gatherResults([self.call(name) for name in names])
        return list(streams)

    async def test_one_dead_stream_closes_the_other_streams(self) -> None:
        names = "heartbeat", "append", "propose"
        await self.open_streams(*names)
        self.clock.advance(1)
        self.relay.forget()
        busy, lost = self.call("propose", 600.0), self.call("heartbeat")
        self.clock.pump([0.5, 0.5])
        self.failureResultOf(lost, PeerUnreachable)
        self.assertEqual(await self.call("append"), REPLIES["append"])
        self.clock.advance(1)
        self.assertEqual(await self.call("propose"), REPLIES["propose"])
        self.clock.advance(3)
        self.failureResultOf(busy, PeerUnreachable)

    async def test_streams_use_tcp_nodelay(self) -> None:
        [stream] = await self.open_streams("append")
        ends = [stream.transport, *(cast(Any, each).transport for each in self.site._idle)]
        self.assertTrue(all(end.getTcpNoDelay() for end in ends))
