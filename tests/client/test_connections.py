"""Tests for the client on connections that are slow, or that a NAT has silently dropped."""

from __future__ import annotations

import re
import socket
import sys
from typing import Any
from unittest import mock, skipUnless

import pytest
from twisted.internet import reactor as _reactor
from twisted.internet.defer import CancelledError, Deferred, gatherResults
from twisted.internet.task import Clock, deferLater
from twisted.internet.testing import MemoryReactorClock, StringTransport
from twisted.trial.unittest import SynchronousTestCase, TestCase
from twisted.web.server import Site

from tests.kits.applications.keys import KEYS, TYPES, Entry, Get
from tests.kits.network.relay import Relay
from tests.kits.web.fake_node import FakeNode
from tests.kits.web.hosts import client_resource
from tests.kits.web.keys_clients import KeysClient
from zlayer_consensus._calls.protocol import RESULT, Reply, encode_frame
from zlayer_consensus.client._batches import BATCH_BYTES
from zlayer_consensus.client._drivers._driver import Exchange, Request
from zlayer_consensus.client._drivers._treq import TreqDriver
from zlayer_consensus.errors import ClientClosed, ClusterUnreachable, PeerUnreachable

reactor: Any = _reactor


def frame_with(result: bytes) -> bytes:
    return encode_frame([Reply(0, RESULT, result, 0)])


def found(entry: Entry | None) -> bytes:
    """Return the encoded result of a ``Get``."""
    return TYPES.result_codec(Get(b"a")).encode(entry)


class NarrowTransport(StringTransport):
    """Pauses its producer after each write, as a full socket does."""

    def write(self, data: bytes) -> None:
        super().write(data)
        if self.producer is not None:
            self.producer.pauseProducing()

    def writeSequence(self, data: Any) -> None:
        self.write(b"".join(data))


class SlowLinkTests(SynchronousTestCase):
    """The test acts as the node, and transfers only a part of the bytes each second."""

    VALUE = bytes(1 << 20)

    def setUp(self) -> None:
        self.reactor = MemoryReactorClock()
        self.client = KeysClient(self.reactor, ["10.0.0.1:8000"], discover=False, cluster_id="c" * 32, timeout=60)
        self.transport: Any = NarrowTransport()

    def accept(self) -> None:
        factory: Any = self.reactor.tcpClients[0][2]
        self.protocol = factory.buildProtocol(None)
        self.protocol.makeConnection(self.transport)

    def respond(self, body: bytes) -> None:
        self.protocol.dataReceived(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n%b" % (len(body), body))

    def upload(self, timeout: float) -> Deferred[Any]:
        writing: Deferred[Any] = self.client.put(b"a", self.VALUE, timeout=timeout)
        self.accept()
        self.respond(b'{"session": 5}')
        while self.transport.producer is not None and not self.transport.disconnected:
            self.transport.producer.resumeProducing()
            self.reactor.advance(1)
        return writing

    def test_slow_upload_succeeds_while_it_makes_progress(self) -> None:
        writing = self.upload(60)
        self.assertGreater(self.reactor.seconds(), 10)
        self.assertTrue(self.VALUE in self.transport.value())
        self.respond(frame_with(TYPES.encode_response(2)))
        self.assertEqual(self.successResultOf(writing), 2)

    def test_slow_upload_fails_at_the_timeout_of_the_call(self) -> None:
        """The node has not received the whole request, so the write has certainly not happened."""
        error = self.failureResultOf(self.upload(5), ClusterUnreachable).value
        self.assertIn("the transfer was not complete within 5 s", str(error))
        self.assertEqual(self.reactor.seconds(), 5)

    def test_slow_download_succeeds_while_it_makes_progress(self) -> None:
        reading: Deferred[Any] = self.client.get(b"a")
        self.accept()
        body = frame_with(found(Entry(b"a", b"v" * 30, 1)))
        self.protocol.dataReceived(b"HTTP/1.1 200 OK\r\nContent-Length: %d\r\n\r\n" % len(body))
        for start in range(0, len(body), 10):
            self.reactor.advance(2)
            self.protocol.dataReceived(body[start : start + 10])
        self.assertEqual(self.successResultOf(reading).value, b"v" * 30)

    def test_token_function_is_called_for_each_request(self) -> None:
        tokens = ["old"]
        client = KeysClient(
            self.reactor, ["http://10.0.0.1:8000"], discover=False, cluster_id="c" * 32, token=lambda: tokens[-1]
        )
        self.transport = StringTransport()
        _ = client.get(b"a")
        self.accept()
        self.respond(frame_with(found(None)))
        tokens.append("new")
        _ = client.get(b"a")
        self.assertEqual(re.findall(rb"Bearer (\w+)", self.transport.value()), [b"old", b"new"])
        self.respond(frame_with(found(None)))
        tokens.append("two\nlines")
        self.failureResultOf(client.get(b"a"), ValueError)

    def test_redirect_from_a_proxy_is_reported_as_not_from_a_node(self) -> None:
        reading = self.client.get(b"a", timeout=0.05)
        self.accept()
        self.protocol.dataReceived(b"HTTP/1.1 302 Found\r\nLocation: /login\r\nContent-Length: 0\r\n\r\n")
        self.assertIn("302, and was not from a node", str(self.failureResultOf(reading, ClusterUnreachable).value))

    @pytest.mark.slow
    def test_call_cancelled_while_connecting_is_not_retried(self) -> None:
        writing = self.client.put(b"a", b"")
        writing.cancel()
        self.failureResultOf(writing, CancelledError)
        self.reactor.advance(1)
        self.assertEqual(len(self.reactor.tcpClients), 1)

    def test_close_aborts_a_connection_attempt(self) -> None:
        writing = self.client.put(b"a", b"")
        _ = self.client.close()
        self.failureResultOf(writing, ClientClosed)
        self.assertTrue(self.reactor.connectors[0].stoppedConnecting)


class DroppedConnectionTests(TestCase):
    timeout = 30

    def relay_to(self, node: FakeNode) -> Relay:
        port = reactor.listenTCP(0, Site(client_resource(node, node.application), timeout=None), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        relay = Relay(reactor, f"127.0.0.1:{port.getHost().port}")
        self.addCleanup(deferLater, reactor, 0.01)  # for the server's side of the connections
        self.addCleanup(relay.close)
        return relay

    @pytest.mark.slow
    async def test_one_timeout_discards_all_idle_connections_to_the_member(self) -> None:
        relay, clock = self.relay_to(FakeNode(KEYS)), Clock()
        client = KeysClient(reactor, [relay.address], discover=False, clock=clock)
        self.addCleanup(client.close)
        await gatherResults([client.put(b"a", bytes(BATCH_BYTES)) for _ in range(20)])
        self.assertEqual(relay.accepted, 20)
        relay.forget()
        writing = client.put(b"a", b"")
        clock.pump([3, 0.05])
        self.assertEqual(await writing, 21)

    @pytest.mark.slow
    async def test_one_timeout_also_discards_idle_connections_to_other_members(self) -> None:
        """
        A NAT may drop all connections at once. If the client kept them, a call would wait on each in turn, with a
        doubled timeout, and fail.
        """
        node, clock = FakeNode(KEYS), Clock()
        relays = [self.relay_to(node), self.relay_to(node)]
        client = KeysClient(reactor, [each.address for each in relays], discover=False, clock=clock)
        self.addCleanup(client.close)
        for each in relays:
            await client.at(each.address).get(b"a")
            each.forget()
        reading = client.get(b"a")
        clock.advance(3)
        self.assertIsNone(await reading)


class SocketTests(TestCase):
    async def test_upload_that_the_node_never_reads_fails_as_not_sent(self) -> None:
        """With the default send buffer, the kernel would accept the whole request, which would then appear sent."""
        listener = self.enterContext(socket.create_server(("127.0.0.1", 0)))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        clock = Clock()
        driver = TreqDriver(reactor, clock, None, None)
        self.addCleanup(lambda: Deferred.fromCoroutine(driver.close()))
        url, request = f"http://127.0.0.1:{listener.getsockname()[1]}", Request("PUT", "/", bytes(1 << 20))
        call = Deferred.fromCoroutine(driver.exchange(Exchange(driver, url, request, {}, 3, 60, None)))
        for _ in range(100):
            await deferLater(reactor, 0)
        clock.advance(3)
        error: Any = await self.assertFailure(call, PeerUnreachable)
        self.assertFalse(error.sent)

    @skipUnless(sys.platform == "linux", "the number of the option is known only for Linux")
    async def test_unread_upload_fails_as_not_sent_if_python_lacks_the_name_of_the_socket_option(self) -> None:
        """The builds of conda-forge do."""
        self.enterContext(mock.patch.dict(vars(socket)))
        vars(socket).pop("TCP_NOTSENT_LOWAT", None)
        await self.test_upload_that_the_node_never_reads_fails_as_not_sent()
