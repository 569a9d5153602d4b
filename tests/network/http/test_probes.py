"""Fast failover needs the transport to report closed connections and refused probes. These tests use real sockets."""

from __future__ import annotations

import tempfile
from typing import Any

from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IProtocolFactory
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase
from zope.interface import implementer

from zlayer_consensus.errors import PeerUnreachable
from zlayer_consensus.network import Envelope, IRaftService, RpcReply, RpcRequest, StreamNetwork, raft_site
from zlayer_consensus.network._endpoints import ENDPOINT_OF
from zlayer_consensus.raft import NO_RUN_ID
from zlayer_consensus.testing._contracts._network import REPLIES, REQUESTS
from zlayer_consensus.tls import CertificateAuthority, PeerTls, _connection

reactor: Any = _reactor
ENVELOPE = Envelope(b"c" * 16, 1, b"1" * 16, 2, b"2" * 16, NO_RUN_ID.next(b"n" * 8))


@implementer(IRaftService)
class Service:
    def __init__(self) -> None:
        self.gone: list[int] = []

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        pass

    def disconnected(self, envelope: Envelope) -> None:
        self.gone.append(envelope.sender_id)

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        return succeed(REPLIES[ENDPOINT_OF[type(request)].name])


class Canned(Protocol):
    """Sends a fixed response and closes the connection, or stays silent if the response is ``None``."""

    transport: Any

    def __init__(self, response: bytes | None) -> None:
        self.response = response

    def dataReceived(self, data: bytes) -> None:
        if self.response is not None:
            self.transport.write(self.response)
            self.transport.loseConnection()


class ProbeTests(TestCase):
    def listen(self, factory: IProtocolFactory) -> str:
        self.port = reactor.listenTCP(0, factory, interface="127.0.0.1")
        self.addCleanup(self.port.stopListening)
        return f"127.0.0.1:{self.port.getHost().port}"

    def network(self, *, tls: bool = False) -> StreamNetwork:
        credentials = None
        if tls:
            directory = self.enterContext(tempfile.TemporaryDirectory())
            [folder] = CertificateAuthority(directory).issue({"node-1": []})
            credentials = PeerTls(*(f"{folder}/{name}.pem" for name in ("certificate", "key", "authority")))
        network = StreamNetwork(reactor, tls=credentials)
        self.addCleanup(deferLater, reactor, 0.01)  # until the other ends are closed, too
        self.addCleanup(network.stop)
        return network

    async def refused(self, response: bytes | None, *, tls: bool = False) -> bool:
        address = self.listen(Factory.forProtocol(lambda: Canned(response)))
        call: Deferred[Any] = self.network(tls=tls).call(
            address, ENVELOPE, REQUESTS["probe"], 0.1 if response is None else 30
        )
        error: PeerUnreachable = await self.assertFailure(call, PeerUnreachable)
        return error.refused

    async def test_probe_of_a_closed_port_is_reported_as_refused(self) -> None:
        address = self.listen(Factory())
        await self.port.stopListening()
        for host in ("127.0.0.1", "localhost"):
            call: Deferred[Any] = self.network().call(
                address.replace("127.0.0.1", host), ENVELOPE, REQUESTS["probe"], 30
            )
            self.assertTrue((await self.assertFailure(call, PeerUnreachable)).refused, host)

    async def test_probe_closed_before_the_reply_is_reported_as_refused(self) -> None:
        self.assertTrue(await self.refused(b""))
        self.assertTrue(await self.refused(b"", tls=True))

    async def test_probe_that_gets_silence_an_http_error_or_a_tls_alert_is_not_reported_as_refused(self) -> None:
        """A refused probe triggers a fast failover, and none of these failures shows that the peer has died."""
        self.assertFalse(await self.refused(None))
        self.assertFalse(await self.refused(b"HTTP/1.1 502 Bad Gateway\r\nContent-Length: 0\r\n\r\n"))
        self.assertFalse(await self.refused(b"\x15\x03\x03\x00\x02\x02\x28", tls=True))  # handshake_failure

    async def test_probe_whose_handshake_this_side_gives_up_is_not_reported_as_refused(self) -> None:
        self.patch(_connection, "_HANDSHAKE_SECONDS", 0.05)
        address = self.listen(Factory.forProtocol(lambda: Canned(None)))

        call: Deferred[Any] = self.network(tls=True).call(address, ENVELOPE, REQUESTS["probe"], 30)

        error = await self.assertFailure(call, PeerUnreachable)
        self.assertFalse(error.refused)
        self.assertIn("has not completed the TLS handshake", error.reason)

    async def test_disconnect_is_reported_only_when_last_connection_closes(self) -> None:
        service, network = Service(), self.network()
        site = raft_site(service, reactor, insecure=True)
        address = self.listen(site)
        while network.transport(address) != "stream":
            await network.call(address, ENVELOPE, REQUESTS["heartbeat"], 30)
        kept = site.connections
        await network.call(address, ENVELOPE, REQUESTS["probe"], 30)
        while site.connections > kept:
            await deferLater(reactor, 0.01)
        self.assertEqual(service.gone, [])
        await network.stop()
        while site.connections:
            await deferLater(reactor, 0.01)
        self.assertEqual(service.gone, [1])
