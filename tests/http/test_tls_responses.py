"""With TLS, a complete response goes to the socket at once, and the parts of a stream are joined."""

from __future__ import annotations

import contextlib
import re
import socket
import ssl
import tempfile
from pathlib import Path
from typing import Any

from twisted.internet import tcp
from twisted.internet.address import IPv4Address
from twisted.internet.ssl import CertificateOptions, PrivateCertificate
from twisted.internet.testing import MemoryReactorClock
from twisted.protocols.tls import TLSMemoryBIOFactory

from tests.kits.web.site import SiteTestCase
from zlayer_consensus.tls import CertificateAuthority


class Transport(tcp.Connection):
    """A TCP transport on one of a pair of sockets."""

    def getPeer(self) -> IPv4Address:
        return IPv4Address("TCP", "127.0.0.1", 1)

    getHost = getPeer

    def setTcpNoDelay(self, enabled: bool) -> None:
        pass


class TlsResponseTests(SiteTestCase):
    """The reactor of the transports is not the site's clock. It runs only in :meth:`receive_all`."""

    direct = True

    def setUp(self) -> None:
        super().setUp()
        with tempfile.TemporaryDirectory() as directory:
            CertificateAuthority(directory).issue({"node-1": []})
            pem = "".join(Path(directory, "node-1", name).read_text() for name in ("certificate.pem", "key.pem"))
        own = PrivateCertificate.loadPEM(pem)
        options = CertificateOptions(own.privateKey.original, own.original)

        accepted, client = socket.socketpair()  # unlike TCP, it delivers what is sent before the call returns
        self.addCleanup(accepted.close)
        self.reactor: Any = MemoryReactorClock()
        tls: Any = TLSMemoryBIOFactory(options, False, self.site, self.reactor).buildProtocol(None)
        self.channel = tls.wrappedProtocol
        self.transport = Transport(accepted, tls, self.reactor)
        self.transport.connected = 1
        tls.makeConnection(self.transport)
        self.shake_hands(client)

    def shake_hands(self, client: socket.socket) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.verify_mode = ssl.CERT_NONE
        client.setblocking(False)
        self.client = context.wrap_socket(client, do_handshake_on_connect=False)
        self.addCleanup(self.client.close)
        for _ in range(2):
            with contextlib.suppress(ssl.SSLWantReadError):
                self.client.do_handshake()
            self.transport.doRead()
            self.transport.doWrite()

    def records(self) -> list[bytes]:
        """Return the content of each record of TLS that has arrived."""
        found = []
        with contextlib.suppress(ssl.SSLWantReadError):
            while True:
                found.append(self.client.recv(1 << 20))
        return found

    def receive_all(self) -> list[bytes]:
        self.turns()
        self.reactor.advance(0)
        self.transport.doWrite()
        return self.records()

    def stream(self, *parts: bytes) -> None:
        self.direct = False
        self.post(b"Content-Length: 0", path=b"/wait")
        request = self.echo.waiting.pop()
        for part in parts:
            request.write(part)
        request.finish()
        self.direct = True

    def test_complete_response_arrives_without_a_turn_of_the_reactor(self) -> None:
        for body in (b"a", b"b"):
            self.post(b"Content-Length: 1", body=body)
            self.assertEqual(re.findall(b"<(.)>", b"".join(self.records())), [body])
            self.assertEqual(self.reactor.getDelayedCalls(), [])

    def test_parts_of_a_stream_that_are_written_in_one_turn_share_a_record(self) -> None:
        self.stream(*[b"<a>"] * 100)
        [record] = self.receive_all()
        self.assertEqual(record.count(b"<a>"), 100)

    def test_complete_response_does_not_overtake_a_stream(self) -> None:
        self.stream(b"<a>")
        self.post(b"Content-Length: 1", body=b"b")
        self.assertEqual(re.findall(b"<.>", b"".join(self.receive_all())), [b"<a>", b"<b>"])

    def test_complete_response_does_not_overtake_that_of_a_resource(self) -> None:
        for direct, body in ((False, b"a"), (True, b"b")):
            self.direct = direct
            self.post(b"Content-Length: 1", body=body)
        self.assertEqual(re.findall(b"<.>", b"".join(self.receive_all())), [b"<a>", b"<b>"])
