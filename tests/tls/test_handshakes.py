"""Tests for TLS handshakes: authentication of peers, and limits on unauthenticated clients (A-02, A-03)."""

from __future__ import annotations

import contextlib
import os
import shutil
import socket
import ssl
import tempfile
import warnings
from datetime import timedelta
from typing import Any

import pytest
from OpenSSL import SSL
from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred, succeed
from twisted.internet.error import ConnectionLost
from twisted.internet.protocol import Factory, Protocol
from twisted.internet.task import Clock, deferLater
from twisted.internet.testing import StringTransport
from twisted.internet.threads import deferToThread
from twisted.logger import capturedLogs, formatEvent
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase, TestCase
from zope.interface import implementer

from tests.kits.turns import turn
from zlayer_consensus.errors import PeerUnreachable
from zlayer_consensus.network import Envelope, HttpNetwork, IRaftService, RpcReply, RpcRequest, raft_site
from zlayer_consensus.raft import RunId
from zlayer_consensus.testing._contracts._network import REPLIES, REQUESTS
from zlayer_consensus.tls import CertificateAuthority, ListenerTls, PeerTls

reactor: Any = _reactor

VOTE = REQUESTS["vote"]
OPEN = ("producing", False)


@implementer(IRaftService)
class Service:
    def __init__(self) -> None:
        self.callers: list[str | None] = []

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        pass

    def disconnected(self, envelope: Envelope) -> None:
        """Do nothing."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        self.callers.append(envelope.sender_name)
        return succeed(REPLIES["vote"])


def tracked(network: HttpNetwork) -> list[Any]:
    """Return the connections that a network has made."""
    return [each for connections in network._endpoints._connections.values() for each in connections._last_alive]


class HandshakeTests(TestCase):
    """Node 2 listens on a real socket. Its log is not rate limited here, so every refusal is logged."""

    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.directory = temporary.name
        CertificateAuthority(self.directory).issue({"node-1": [], "node-2": []}, ["alice"])
        self.now = 0.0
        self.service = Service()
        self.tls = PeerTls(*self.files("node-2"), seconds=self.later)
        port = reactor.listenTCP(0, self.tls.listen(raft_site(self.service, reactor), reactor), interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.port = port.getHost().port
        self.network = HttpNetwork(reactor, tls=PeerTls(*self.files("node-1")))
        self.addCleanup(self.network.stop)

    def later(self) -> float:
        self.now += 11
        return self.now

    def files(self, name: str, directory: str = "") -> list[str]:
        folder = os.path.join(directory or self.directory, name)
        return [os.path.join(folder, f"{kind}.pem") for kind in ("certificate", "key", "authority")]

    def call(self, name: str, network: HttpNetwork | None = None) -> Deferred[RpcReply]:
        envelope = Envelope(b"c" * 16, 1, b"1" * 16, 2, b"2" * 16, RunId(1, b"1" * 8), target_name=name)
        return (network or self.network).call(f"127.0.0.1:{self.port}", envelope, VOTE, 30.0)

    async def unreachable(self, call: Deferred[Any]) -> PeerUnreachable:
        error: PeerUnreachable = await self.assertFailure(call, PeerUnreachable)
        return error

    async def test_member_is_identified_by_its_certificate(self) -> None:
        for name in ("node-2", "", "node-2~2"):
            self.assertEqual(await self.call(name), REPLIES["vote"])
        self.assertEqual(self.service.callers, ["node-1"] * 3)

    async def test_alpn_selects_http2_only_if_http1_is_not_offered(self) -> None:
        certificate, key, authority = self.files("node-1")

        def choose(*offered: str) -> str | None:
            context = ssl.create_default_context(cafile=authority)
            context.check_hostname = False
            context.load_cert_chain(certificate, key)
            context.set_alpn_protocols(offered)
            with context.wrap_socket(socket.create_connection(("127.0.0.1", self.port), 30)) as connection:
                return connection.selected_alpn_protocol()

        for offered, chosen in ((("grpc-exp", "h2"), "h2"), (("h2", "http/1.1"), "http/1.1"), (("other",), None)):
            self.assertEqual(await deferToThread(choose, *offered), chosen)

    async def test_request_is_not_sent_to_a_different_member_at_the_same_address(self) -> None:
        """The caller checks the name in the certificate even if it already has a connection to that address."""
        await self.call("node-2")
        with capturedLogs() as logged:
            error = await self.unreachable(self.call("node-3"))
            while not logged:  # the listener notices the failure later
                await deferLater(reactor, 0)
        self.assertIn('"node-2" responds there, not node-3', error.reason)
        self.assertFalse(error.sent, "the caller must know that nothing was sent")
        self.assertEqual(len(self.service.callers), 1)
        self.assertIn("it expected another name", logged[0]["reason"])

    async def test_network_stops_cleanly_after_a_connection_was_lost(self) -> None:
        await self.call("node-2")
        [connection] = tracked(self.network)  # keeps it from being garbage collected
        connection.transport.abortConnection()
        while connection.transport.connected:
            await deferLater(reactor, 0)
        await self.network.stop()

    async def test_unauthenticated_clients_are_refused(self) -> None:
        """Each refusal logs one line with the reason, and no traceback."""
        other = os.path.join(self.directory, "other")
        CertificateAuthority(other).issue({"node-1": []})
        shutil.rmtree(os.path.join(self.directory, "node-1"))
        CertificateAuthority(self.directory).issue({"node-1": []}, lifetime=timedelta(minutes=-30))
        for reason, other_client in (
            ("comes from an authority that is not trusted here", self.files("node-1", other)),
            ("has expired", self.files("node-1")),
            ("is not a member's", self.files("alice")),
            ("it has sent no certificate", []),
        ):
            await self.assert_refused(reason, self.request_over_tls, other_client, ssl.TLSVersion.TLSv1_3)
        await self.assert_refused(
            "no version of TLS from 1.2 on", self.request_over_tls, self.files("alice"), ssl.TLSVersion.TLSv1
        )
        await self.assert_refused("plain HTTP", self.exchange, None)
        self.assertEqual(self.service.callers, [])

    async def assert_refused(self, reason: str, *work: Any) -> None:
        with capturedLogs() as logged:
            self.assertEqual(await deferToThread(*work), b"")
        lines = [event["log_format"].format(**event) for event in logged if "log_failure" not in event]
        self.assertEqual(len(lines), len(logged))
        [line] = [each for each in lines if "handshake" in each]
        self.assertIn("with 127.0.0.1 on the listener for members failed: ", line)
        self.assertIn(reason, line)

    def request_over_tls(self, files: list[str], version: ssl.TLSVersion) -> bytes:
        """Send a request with the given certificate files and TLS version, and return the response."""
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        context.set_ciphers("DEFAULT@SECLEVEL=0")  # else OpenSSL offers no old version
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # Python's own, about old versions
            context.minimum_version = context.maximum_version = version
        if files:
            context.load_cert_chain(*files[:2])
        return self.exchange(context)

    def exchange(self, context: ssl.SSLContext | None) -> bytes:
        with socket.create_connection(("127.0.0.1", self.port), 30) as plain:
            try:
                with contextlib.nullcontext(plain) if context is None else context.wrap_socket(plain) as connection:
                    connection.sendall(b"GET /raft/vote HTTP/1.1\r\nHost: a\r\n\r\n")
                    return connection.recv(100)
            except OSError:
                return b""

    async def test_handshake_continues_for_the_next_call_after_a_timeout(self) -> None:
        """If a timeout aborted the handshake, no call could succeed while handshakes take longer than the timeout."""
        clock = Clock()
        network = HttpNetwork(reactor, clock=clock, tls=PeerTls(*self.files("node-1")))
        self.addCleanup(network.stop)
        first = self.call("node-2", network)
        while not tracked(network):
            await deferLater(reactor, 0)
        clock.advance(30.0)
        self.assertFalse((await self.unreachable(first)).sent)
        self.assertEqual(await self.call("node-2", network), REPLIES["vote"])
        self.assertEqual(len(tracked(network)), 1)

    async def test_reloaded_certificates_apply_to_new_connections_and_old_connections_stay_open(self) -> None:
        await self.call("node-2")
        fresh = os.path.join(self.directory, "fresh")
        CertificateAuthority(fresh).issue({"node-1": [], "node-2": []})
        new_network = HttpNetwork(reactor, tls=PeerTls(*self.files("node-1", fresh)))
        self.addCleanup(new_network.stop)
        await self.unreachable(self.call("node-2", new_network))
        for old, new in zip(self.files("node-2"), self.files("node-2", fresh), strict=True):
            shutil.copy(new, old)
        self.tls.refresh()
        await self.call("node-2", new_network)
        await self.call("node-2")  # over its old connection


class MemoryClient:
    """An in-memory TLS client whose handshake the test drives step by step."""

    def __init__(self, listener: Any) -> None:
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname, context.verify_mode = False, ssl.CERT_NONE
        self.received, self.sent = ssl.MemoryBIO(), ssl.MemoryBIO()
        self.tls = context.wrap_bio(self.received, self.sent)
        with contextlib.suppress(ssl.SSLWantReadError):
            self.tls.do_handshake()
        self.hello = self.sent.read()
        self.transport = StringTransport()
        self.connection: Any = listener.buildProtocol(self.transport.getPeer())
        self.connection.makeConnection(self.transport)

    def finish(self, data: bytes = b"") -> None:
        """Complete the handshake, and send data together with its last message."""
        self.connection.dataReceived(self.hello)
        self.received.write(self.transport.value())
        self.tls.do_handshake()
        self.send(data)

    def send(self, data: bytes) -> None:
        if data:
            self.tls.write(data)
        self.connection.dataReceived(self.sent.read())

    def lose(self) -> None:
        self.connection.connectionLost(Failure(ConnectionLost()))


class ListenerLimitTests(SynchronousTestCase):
    """Limits on the time and memory that a TLS client can use, before and after its handshake."""

    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        CertificateAuthority(temporary.name).issue({"node-1": []}, [])
        files = [os.path.join(temporary.name, "node-1", f"{kind}.pem") for kind in ("certificate", "key")]
        self.clock = Clock()
        self.listener: Any = ListenerTls(*files).listen(Factory.forProtocol(Protocol), self.clock)

    def test_unfinished_handshake_times_out_without_logging(self) -> None:
        """Port checks never finish a handshake, and they must not fill the log."""
        caller = MemoryClient(self.listener)
        caller.connection.dataReceived(caller.hello[:5])
        with capturedLogs() as logged:
            self.clock.advance(7.9)
            self.assertFalse(caller.transport.disconnected)
            self.clock.advance(0.1)
            self.assertTrue(caller.transport.disconnected)
            caller.lose()
        self.assertEqual(logged, [])
        turn(self.clock)
        self.assertEqual(self.clock.getDelayedCalls(), [])
        self.assertEqual(self.listener.admission.kept, 0)

    def test_one_byte_tls_records_are_delivered_to_the_protocol_together(self) -> None:
        """A call for each record would cost about a hundred times as much."""
        caller = MemoryClient(self.listener)
        caller.finish()
        received: list[bytes] = []
        self.patch(caller.connection.wrappedProtocol, "dataReceived", received.append)
        for _ in range(50):
            caller.tls.write(b"x")
        caller.connection.dataReceived(caller.sent.read())
        self.assertEqual(received, [b"x" * 50])

    def test_data_sent_with_the_last_handshake_message_stays_in_order(self) -> None:
        """Part of the data waits for a later turn, and pausing or resuming the transport must not reorder it."""
        data = bytes(range(256)) * 400
        for pauses in (False, True):
            caller = MemoryClient(self.listener)
            protocol = caller.connection.wrappedProtocol
            received: list[bytes] = []

            def receive(data: bytes, protocol: Any = protocol, received: list[bytes] = received) -> None:
                received.append(data)
                protocol.transport.pauseProducing()
                if not pauses:  # noqa: B023 - the loop waits for it
                    protocol.transport.resumeProducing()

            self.patch(protocol, "dataReceived", receive)
            caller.finish(data[:50_000])
            while caller.transport.producerState != "producing" and caller.connection._input:
                turn(self.clock)
            self.assertEqual(caller.transport.producerState, "paused" if pauses else "producing")
            protocol.transport.resumeProducing()
            caller.send(data[50_000:])
            turn(self.clock)
            self.assertEqual(b"".join(received), data)

    def established(self, count: int, received: list[bytes]) -> list[MemoryClient]:
        """Return callers whose handshake is complete. From now on, OpenSSL needs 0.01 ms for each record."""
        callers = [MemoryClient(self.listener) for _ in range(count)]
        for caller in callers:
            caller.finish()
            self.patch(caller.connection.wrappedProtocol, "dataReceived", received.append)
        turn(self.clock)
        recv = SSL.Connection.recv

        def slowly(connection: SSL.Connection, size: int, flags: int | None = None) -> bytes:
            self.clock.rightNow += 0.00001
            return recv(connection, size, flags)

        self.patch(SSL.Connection, "recv", slowly)
        return callers

    def longest_turn(self, callers: list[MemoryClient], records: list[bytes]) -> float:
        """Let all callers send these records at once, and return the longest turn until all are decrypted."""
        started = self.clock.seconds()
        for caller in callers:
            for record in records:
                caller.tls.write(record)
            caller.send(b"")
        longest = self.clock.seconds() - started
        while self.listener.admission.kept:
            started = self.clock.seconds()
            turn(self.clock)
            longest = max(longest, self.clock.seconds() - started)
        turn(self.clock)
        return float(longest)

    @pytest.mark.slow
    def test_flood_of_small_tls_records_is_spread_over_reactor_turns(self) -> None:
        """No turn takes long, whether the small records come first or follow a record of normal size."""
        received: list[bytes] = []
        callers = self.established(20, received)
        for records in ([b"12345678"] * 1500, [bytes(5000), *[b"x"] * 900], [bytes(9000)]):
            received.clear()
            self.assertLess(self.longest_turn(callers, records), 0.006)
            self.assertEqual(sum(map(len, received)), 20 * sum(map(len, records)))
        self.assertEqual({(each.transport.producerState, each.transport.disconnected) for each in callers}, {OPEN})

    def test_client_that_sends_many_tiny_records_is_disconnected_and_logged(self) -> None:
        """Sending large records first does not allow a client to send more tiny ones."""
        [caller] = self.established(1, [])
        with capturedLogs() as logged:
            self.longest_turn([caller], [bytes(100_000), *[b"x"] * 1300])
        self.assertTrue(caller.transport.disconnected)
        [line] = map(formatEvent, logged)
        self.assertIn("with 192.168.1.1 on the listener for clients failed: it sends many records with little", line)

    def test_renegotiation_closes_the_connection(self) -> None:
        """OpenSSL alone would refuse each attempt but keep the connection open."""
        context = SSL.Context(SSL.TLS_METHOD)
        context.set_max_proto_version(SSL.TLS1_2_VERSION)
        client, caller = SSL.Connection(context), MemoryClient(self.listener)
        client.set_connect_state()

        def exchange() -> None:
            with contextlib.suppress(SSL.WantReadError):
                client.do_handshake()
            caller.transport.clear()
            for byte in client.bio_read(1 << 16):  # headers arrive in parts, too
                caller.connection.dataReceived(bytes([byte]))
            client.bio_write(caller.transport.value())

        exchange()
        exchange()
        client.do_handshake()
        self.assertFalse(caller.transport.disconnected)
        client.renegotiate()
        with capturedLogs() as logged:
            exchange()
        self.assertTrue(caller.transport.disconnected)
        self.assertIn("it asks for a renegotiation", formatEvent(logged[0]))

    def test_slow_protocol_does_not_use_up_the_decryption_budget(self) -> None:
        """An overloaded protocol must still see a request to decide whether it is urgent."""
        received: list[bytes] = []
        slow, other = self.established(2, received)
        self.patch(slow.connection.wrappedProtocol, "dataReceived", lambda _: setattr(self.clock, "rightNow", 1.0))
        slow.send(b"request")
        other.send(b"health check")
        self.assertEqual(received, [b"health check"])

    @pytest.mark.slow
    def test_established_connections_are_served_before_handshakes(self) -> None:
        received: list[bytes] = []
        [member] = self.established(1, received)
        pending = self.start_many_handshakes()
        member.send(b"heartbeat")
        turn(self.clock)
        self.assertEqual(received, [b"heartbeat"])
        self.assertFalse(pending[10].transport.value())

    def start_many_handshakes(self) -> list[MemoryClient]:
        """Start a hundred handshakes, in which each step takes 2 ms."""
        do_handshake = SSL.Connection.do_handshake

        def slowly(connection: SSL.Connection) -> None:
            self.clock.rightNow += 0.002
            do_handshake(connection)

        callers = [MemoryClient(self.listener) for _ in range(100)]
        turn(self.clock)
        self.patch(SSL.Connection, "do_handshake", slowly)
        for caller in callers:
            caller.connection.dataReceived(caller.hello)
        return callers

    @pytest.mark.slow
    def test_many_handshakes_are_spread_over_reactor_turns(self) -> None:
        callers = self.start_many_handshakes()
        for turns in range(1, 35):
            answered = [caller for caller in callers if caller.transport.value()]
            self.assertEqual(len(answered), min(3 * turns, 100))
            turn(self.clock)
        callers[0].lose()
        self.assertEqual({caller.transport.producerState for caller in callers}, {"producing"})

    def test_oldest_unfinished_handshakes_are_evicted_at_the_memory_limit(self) -> None:
        """Only unfinished handshakes are evicted, so a flood of them cannot close an established connection."""
        established = MemoryClient(self.listener)
        established.finish()
        self.listener.admission.memory = 320 << 10
        pending = [MemoryClient(self.listener) for _ in range(30)]
        evicted = [other_client.transport.disconnected for other_client in pending]
        self.assertEqual(evicted, [True] * 20 + [False] * 10)
        self.assertFalse(established.transport.disconnected)

    def test_connection_is_refused_if_the_wrapped_factory_refuses_it(self) -> None:
        """A site returns no protocol when it is at its connection limit."""
        self.listener.wrappedFactory.buildProtocol = lambda _address: None
        self.assertIsNone(self.listener.buildProtocol(None))
