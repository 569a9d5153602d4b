"""``QuicNetwork`` on real sockets: the network contract, and the fallback to TCP."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred, fail, maybeDeferred
from twisted.internet.error import CannotListenError
from twisted.internet.task import Clock, deferLater
from twisted.trial.unittest import SkipTest, TestCase

from tests.kits.real_nodes.processes import WAIT_TIMEOUT
from zlayer_consensus.errors import ConfigError, PeerUnreachable
from zlayer_consensus.network import Envelope, INetwork, IRaftService, RpcReply, RpcRequest, raft_site
from zlayer_consensus.network._endpoints import ENDPOINT_OF
from zlayer_consensus.network.quic import QuicListener, QuicNetwork, _aioquic
from zlayer_consensus.testing import NetworkContract
from zlayer_consensus.testing._contracts._network import ENVELOPE, REPLIES, REQUESTS, RecordingService

from .kit import CertificateTestCase

reactor: Any = _reactor


class SocketTestCase(CertificateTestCase, TestCase):
    timeout = 300

    def setUp(self) -> None:
        super().setUp()
        self.patch(_aioquic, "_SILENCE_TIMEOUT", WAIT_TIMEOUT)  # the machine may be busy
        self.member = self.tls("node-1")
        self.servers: dict[str, tuple[Any, Any, QuicListener]] = {}

    async def serve(self, service: IRaftService, address: str = "") -> str:
        site = raft_site(service, reactor)
        while True:
            number = int(address.partition(":")[2] or 0)
            port = reactor.listenTCP(number, self.member.listen(site, reactor), interface="127.0.0.1")
            number = port.getHost().port
            try:
                udp = QuicListener(service, reactor, number, "127.0.0.1", tls=self.member)
            except CannotListenError:  # the port is free for TCP but not for UDP
                await port.stopListening()
            else:
                self.servers[f"127.0.0.1:{number}"] = port, site, udp
                return f"127.0.0.1:{number}"

    async def stop_serving(self, address: str) -> None:
        """Stop serving without sending anything over UDP, like a killed process."""
        port, site, udp = self.servers.pop(address)
        self.patch(udp._port, "send", lambda *_: None)
        await udp.close()
        await maybeDeferred(port.stopListening)
        site.abort_connections(site.connections)
        await deferLater(reactor, 0)


class _OnlyQuic(QuicNetwork):
    """Makes each call wait until a QUIC connection is open or has failed to open."""

    def call(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Any = None
    ) -> Deferred[RpcReply]:
        call, lane = super().call, ENDPOINT_OF[type(request)].lane
        link = self._quic._links.get((address, lane))
        if (link and link.stream) or lane in ("snapshot", "probe") or not envelope.cluster_id:
            return call(address, envelope, request, timeout, progress)
        opened = Deferred.fromCoroutine(self._quic.open(address, lane, envelope))
        return opened.addBoth(lambda _: call(address, envelope, request, timeout, progress))


class QuicContractTests(NetworkContract, SocketTestCase):
    """Every call that can use QUIC does so."""

    def make_network(self) -> INetwork:
        return _OnlyQuic(reactor, tls=self.member, connect_timeout=WAIT_TIMEOUT)

    serve, stop_serving = SocketTestCase.serve, SocketTestCase.stop_serving

    @pytest.mark.slow
    def test_messages_of_maximum_size_arrive(self) -> Any:
        return super().test_messages_of_maximum_size_arrive()

    def test_three_nodes_form_a_cluster(self) -> None:
        raise SkipTest("each node needs a certificate; see test_cluster.py")


class TcpFallbackTests(SocketTestCase):
    """The network's timers run on a simulated clock, which only moves when a test says so."""

    async def start(self, **settings: Any) -> None:
        self.service = RecordingService()
        self.address = await self.serve(self.service)
        self.addCleanup(lambda: Deferred.fromCoroutine(self.stop_serving(self.address)))
        self.clock = Clock()
        self.network = QuicNetwork(reactor, clock=self.clock, tls=self.member, connect_timeout=1e6, **settings)
        self.addCleanup(self.network.stop)

    async def until(self, condition: Callable[[], object]) -> None:
        while not condition():
            self.clock.advance(0.002)
            await deferLater(reactor, 0.002)

    async def call(self, name: str) -> Any:
        done: list[Any] = []
        _ = self.network.call(self.address, ENVELOPE, REQUESTS[name], 1e6).addBoth(done.append)
        await self.until(lambda: done)
        return done[0]

    async def reaches(self, transport: str) -> None:
        await self.until(lambda: self.network.transport(self.address) == transport)

    def test_quic_requires_tls(self) -> None:
        self.assertRaises(ConfigError, QuicNetwork, reactor, tls=None)

    async def test_calls_use_tcp_while_udp_is_blocked(self) -> None:
        """The fallback is logged, and QUIC is used again once it works."""
        await self.start()
        port = self.servers[self.address][2]._port
        blocked = self.patch(port, "datagramReceived", lambda *_: None)
        quick = self.patch(_aioquic, "_SILENCE_TIMEOUT", 2.0)
        while "not reached over QUIC" not in self.log:
            self.assertEqual(await self.call("vote"), REPLIES["vote"])
            self.clock.advance(1)
        self.assertIn("no UDP packets arrive from it", self.log)
        quick.restore()
        blocked.restore()
        self.clock.advance(10)
        await self.call("vote")
        await self.reaches("quic")

    async def test_quic_is_not_reported_as_the_transport_while_entries_use_tcp(self) -> None:
        """Heartbeats have their own connection, which may be the only one that works."""
        await self.start()
        await self.call("heartbeat")
        await self.reaches("quic")
        refusing = self.patch(self.network._quic, "_connect", lambda *_: fail(ConnectionError("no handshake")))
        self.assertEqual(await self.call("append"), REPLIES["append"])
        self.assertIn(self.network.transport(self.address), ("stream", "http"))
        refusing.restore()
        self.clock.advance(2)
        await self.call("append")
        await self.reaches("quic")

    async def test_calls_fall_back_to_tcp_when_quic_connection_closes(self) -> None:
        await self.start()
        await self.call("vote")
        await self.reaches("quic")
        await self.servers[self.address][2].close()
        await self.reaches("stream")
        self.assertEqual(await self.call("vote"), REPLIES["vote"])

    async def test_quic_call_fails_when_the_tcp_connection_to_a_killed_peer_closes(self) -> None:
        """A killed process sends nothing over UDP. After a restart, the peer is reached over QUIC again."""
        await self.start()
        await self.call("append")
        await self.reaches("quic")
        self.service.hold()
        call = Deferred.fromCoroutine(self.call("append"))
        await self.service.holds(1)
        await self.stop_serving(self.address)
        error = await self.assertFailure(call, PeerUnreachable)
        self.assertIn("the TCP connection beside it has ended", str(error))
        await self.serve(RecordingService(), self.address)
        while self.network.transport(self.address) != "quic":
            await self.call("append")
            self.clock.advance(0.1)

    async def test_forwarded_call_survives_doubts_about_the_tcp_connection_beside_it(self) -> None:
        await self.start()
        await self.call("propose")
        await self.reaches("quic")
        self.service.hold()
        call = Deferred.fromCoroutine(self.call("propose"))
        await self.until(lambda: self.service.held)
        self.clock.advance(1)
        late = self.network.call(self.address, ENVELOPE, REQUESTS["probe"], 0.75)
        await self.service.holds(2)
        self.clock.pump([0.75] * 3)  # no pong arrives meanwhile
        self.failureResultOf(late, PeerUnreachable)
        for name, (_, reply) in zip(("propose", "probe"), self.service.held, strict=True):
            reply.callback(REPLIES[name])
        self.assertEqual(await call, REPLIES["propose"])

    async def test_one_tcp_connection_stays_open_while_calls_use_quic(self) -> None:
        """The TCP connection is kept beyond its idle timeout, so that the peer notices when this process dies."""
        await self.start(idle_timeout=3.0)
        await self.call("heartbeat")
        await self.reaches("quic")
        [tcp] = self.network._connections.values()
        for _ in range(20):
            self.clock.advance(0.5)
            await self.call("heartbeat")
        self.assertEqual(list(self.network._connections.values()), [tcp])

    async def test_unused_connections_are_closed(self) -> None:
        await self.start(idle_timeout=3.0)
        await self.call("heartbeat")
        await self.reaches("quic")
        self.clock.pump([1] * 15)
        self.assertEqual(self.network.transport(self.address), "http")

    async def test_snapshots_stay_on_tcp(self) -> None:
        await self.start()
        await self.call("snapshot")
        await self.reaches("stream")
        self.assertEqual(self.network._quic._links, {})
