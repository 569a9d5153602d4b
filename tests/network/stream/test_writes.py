"""Frames go to the socket at once, but never ahead of buffered data."""

from __future__ import annotations

import contextlib
import socket
import ssl
import tempfile
from pathlib import Path
from typing import Any
from unittest.mock import Mock

from twisted.internet import tcp
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.ssl import CertificateOptions, PrivateCertificate
from twisted.internet.testing import MemoryReactorClock
from twisted.protocols.tls import TLSMemoryBIOFactory
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.network._stream._writes import write_frame
from zlayer_consensus.tls import CertificateAuthority


class PlainTests(SynchronousTestCase):
    """The reactor never runs, so the transport's buffer is sent only by :meth:`receive`."""

    def setUp(self) -> None:
        own, self.peer = socket.socketpair()
        self.addCleanup(own.close)
        self.addCleanup(self.peer.close)
        self.peer.setblocking(False)
        self.reactor: Any = MemoryReactorClock()
        protocol: Any = Protocol()
        outer = self.wrap(protocol)
        self.socket = tcp.Connection(own, outer, self.reactor)
        self.socket.connected = 1
        outer.makeConnection(self.socket)
        self.shake_hands()
        self.transport: Any = protocol.transport
        self.producer = Mock()
        self.transport.registerProducer(self.producer, True)

    def write(self, parts: tuple[bytes, ...]) -> None:
        write_frame(self.transport, parts)

    def wrap(self, protocol: Protocol) -> Any:
        return protocol

    def shake_hands(self) -> None:
        pass

    def arrived(self) -> bytes:
        with contextlib.suppress(BlockingIOError):
            return self.peer.recv(1 << 22)
        return b""

    def receive(self) -> bytes:
        data = self.arrived()
        while self.reactor.getWriters():
            self.socket.doWrite()
            data += self.arrived()
        return data

    def fill(self) -> bytes:
        """Write until the socket takes no more, and return what was written."""
        data = b""
        while not self.reactor.getWriters():
            self.write((b"a" * 5000,))
            data += b"a" * 5000
        return data

    def test_frame_arrives_without_a_turn_of_the_reactor(self) -> None:
        self.write((b"head", b"body"))
        self.assertEqual((self.arrived(), self.reactor.getWriters()), (b"headbody", []))

    def test_frame_does_not_overtake_buffered_data(self) -> None:
        written, received = self.fill(), self.arrived()
        self.write((b"b",))
        self.assertTrue(received + self.receive() == written + b"b")

    def test_frames_are_sent_at_once_again_when_the_buffer_is_empty(self) -> None:
        self.fill()
        self.receive()
        self.write((b"b",))
        self.assertEqual(self.arrived(), b"b")

    def test_producer_is_paused_until_a_large_frame_is_sent(self) -> None:
        self.write((b"a" * 1_000_000,))
        self.assertEqual((self.producer.pauseProducing.called, self.producer.resumeProducing.called), (True, False))
        self.assertEqual(len(self.receive()), 1_000_000)
        self.assertTrue(self.producer.resumeProducing.called)

    def test_frame_does_not_take_the_place_of_data_that_an_abort_has_dropped(self) -> None:
        self.fill()
        self.arrived()
        self.socket.abortConnection()
        self.write((b"b",))
        self.assertEqual(self.arrived(), b"")

    def test_frame_written_while_the_producer_is_paused_does_not_resume_it(self) -> None:
        self.write((b"a" * 70_000,))
        self.write((b"b",))
        self.assertFalse(self.producer.resumeProducing.called)
        self.assertTrue(self.receive() == b"a" * 70_000 + b"b")

    def test_reactor_is_left_to_report_a_broken_connection(self) -> None:
        self.peer.close()
        self.write((b"a",))
        self.assertIsInstance(self.socket.doWrite(), Exception)


class TlsTests(PlainTests):
    def wrap(self, protocol: Protocol) -> Any:
        with tempfile.TemporaryDirectory() as directory:
            CertificateAuthority(directory).issue({"node-1": []})
            pem = "".join(Path(directory, "node-1", name).read_text() for name in ("certificate.pem", "key.pem"))
        own = PrivateCertificate.loadPEM(pem)
        options = CertificateOptions(own.privateKey.original, own.original)
        factory = TLSMemoryBIOFactory(options, False, Factory.forProtocol(lambda: protocol), self.reactor)
        return factory.buildProtocol(None)

    def shake_hands(self) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self.peer = tls = context.wrap_socket(self.peer, do_handshake_on_connect=False)
        self.addCleanup(tls.close)
        for _ in range(2):
            with contextlib.suppress(ssl.SSLWantReadError):
                tls.do_handshake()
            self.socket.doRead()
            self.socket.doWrite()

    def arrived(self) -> bytes:
        data = b""
        with contextlib.suppress(ssl.SSLWantReadError):
            while part := self.peer.recv(1 << 22):
                data += part
        return data
