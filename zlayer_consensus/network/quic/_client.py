"""The client side of the QUIC transport: streams over QUIC, with those over TCP as the fallback."""

from __future__ import annotations

from ipaddress import ip_address
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, gatherResults, succeed
from twisted.internet.interfaces import IDelayedCall
from zope.interface import implementer

from ...errors import ConfigError
from ...tls import PeerTls
from .._endpoints import ENDPOINT_OF
from .._http._headers import identity_headers
from .._http._stream_network import StreamNetwork
from .._interfaces import Envelope, INetwork, Progress, RpcReply, RpcRequest
from .._stream._client import ClientStream
from .._stream._pool import MakeStream, StreamPool
from ._aioquic import Quic
from ._connection import Connection
from ._port import Port

_QUIC_LANES: Final = ("control", "append", "forward")
"""The lanes that use QUIC. Snapshots stay on TCP, which takes far less CPU time for them. So do probes, whose purpose
is to find out whether the peer's TCP port is closed."""


@implementer(INetwork)
class QuicNetwork(StreamNetwork):
    """Calls peers over QUIC, and over TCP whenever that is not possible. See :ref:`quic`.

    A peer is first called as by a :class:`~zlayer_consensus.network.StreamNetwork`. Once it has replied, a QUIC
    connection for that kind of traffic is opened to its :class:`QuicListener`, at the same IP address and port number.
    Calls never wait for that. A failed attempt is repeated at increasing intervals of up to a minute. Snapshots stay on
    TCP.

    One TCP connection to the peer stays open, because only its end shows at once that a process has died.

    QUIC is worse than TCP in these respects:

    * **Processor time.** QUIC runs in Python, so it limits a fast link. Small messages are sent twice, and so take
      twice the bytes; messages above 2400 bytes are sent once. If other work keeps the leader's event loop busy, a
      connection may send only about 20 kB in each iteration of the loop, so a member that lags catches up slowly.
    * **Outages.** A connection ends after 2 to 3 seconds of silence, also if the peer's process has only stalled. The
      writes that were being forwarded on that connection then have an unknown outcome.
    * **Fairness.** Where routers drop packets before a queue of about 10 ms builds up, QUIC takes more than its share
      of a link. Where other traffic keeps a queue on a lossy link, QUIC is as slow as TCP with CUBIC.
    * **Maturity.** aioquic has its own implementation of TLS, which has had far less review than OpenSSL.

    :func:`~zlayer_consensus.node_service` and :func:`~zlayer_consensus.run` create this network if you pass
    ``transport="quic"``. If you build a node from its parts, create both this network and a :class:`QuicListener`.

    The parameters are those of :class:`~zlayer_consensus.HttpNetwork`, but ``tls`` has to be a ``PeerTls``. Its key
    must be RSA, P-256, P-384, Ed25519 or Ed448; with any other key, the handshakes fail.

    :raises ConfigError: if ``tls`` is not a ``PeerTls``.
    """

    def __init__(self, reactor: Any, *, tls: PeerTls | None, **settings: Any) -> None:
        if not isinstance(tls, PeerTls):
            raise ConfigError("tls", tls, "must be a PeerTls, because there is no QUIC without TLS")
        super().__init__(reactor, tls=tls, **settings)
        self._peer_tls = tls
        self._quic = StreamPool(
            self._clock,
            call_single=super().call,
            connect=self._connect_quic,
            # A dead QUIC connection says nothing about TCP, and the other QUIC connections notice silence themselves.
            died=lambda _address, _since: None,
            connect_timeout=self._connect_timeout,
            idle_timeout=self._idle_timeout,
            traffic=self.traffic,
            keep_open=self._wan,
            refusal="{address} is not reached over QUIC, so TCP is used until it is: {reason}",
        )
        self._pool.on_end = self._tcp_ended
        self._connections: dict[Connection, ClientStream] = {}
        """For each QUIC connection, the TCP stream that stays open beside it."""
        self._keep_alive: IDelayedCall | None = None
        self._ports: dict[str, Port] = {}
        """Keyed by the local address."""
        self._ports_closed: Deferred[Any] = succeed(None)

    def call(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Progress | None = None
    ) -> Deferred[RpcReply]:
        """Send one RPC; see :class:`~zlayer_consensus.network.INetwork`."""
        lane = ENDPOINT_OF[type(request)].lane
        pool = self._quic if lane in _QUIC_LANES else self._pool
        return pool.call(address, envelope, request, timeout, progress)

    def transport(self, address: str) -> str:
        """Return ``quic`` unless heartbeats or entries go over TCP; then ``stream`` or ``http``."""
        return "quic" if self._quic.is_used(address) else super().transport(address)

    def stop(self) -> Deferred[None]:
        """End all calls and close the connections; see :class:`~zlayer_consensus.network.INetwork`."""
        self._stopped = True
        self._quic.stop()
        stopped = super().stop()
        if self._keep_alive is not None:
            self._keep_alive.cancel()
        self._keep_alive = None

        ports = self._ports.values()
        self._ports = {}
        # A repeated call also waits for the ports that an earlier call is still closing.
        closed: Deferred[None] = Deferred()
        closing = gatherResults([self._ports_closed, *(port.close("this network was stopped") for port in ports)])
        self._ports_closed = closing.addCallback(lambda _: closed.callback(None))
        return stopped.addCallback(lambda _: closed)

    async def _connect_quic(self, address: str, envelope: Envelope, make_stream: MakeStream) -> ClientStream:
        tcp = await self._pool.open(address, "control", envelope)
        transport: Any = tcp.transport
        peer = transport.getPeer()  # QUIC uses the IP address of the TCP connection, so a name needs no second lookup
        version = self._peer(address).version
        stream = make_stream(version)
        accepted: Deferred[None] = Deferred()

        def greeted(connection: Connection, _greeting: bytes) -> None:
            connection.attach(stream)
            accepted.callback(None)

        def ended(connection: Connection, reason: str) -> None:
            tcp_stream = self._connections.pop(connection)
            tcp_stream.dependents.discard(stream)
            if not accepted.called:
                accepted.errback(ConnectionError(reason))

        tls = self._peer_tls
        port = self._port_for(peer.host)
        connection = Connection(Quic(tls), port, self._clock, tls, envelope.target_name, greeted=greeted, ended=ended)
        self._connections[connection] = tcp
        tcp.dependents.add(stream)
        self._keep_tcp_open()

        identities = [value for _, value in identity_headers(envelope)]
        greeting = b" ".join([b"%d" % version, *identities])
        connection.connect((peer.host, peer.port), greeting)
        try:
            await accepted
        except CancelledError:
            connection.abort("the handshake was abandoned")
            raise
        return stream

    def _port_for(self, host: str) -> Port:
        """Return the socket for connections to an IP address. Other machines cannot reach the one for local peers."""
        target = ip_address(host)
        if target.version == 4:
            interface = "127.0.0.1" if target.is_loopback else ""
        else:
            interface = "::1" if target.is_loopback else "::"

        if interface not in self._ports:
            self._ports[interface] = Port(self._reactor, self._clock, (interface, 0))
        return self._ports[interface]

    def _keep_tcp_open(self) -> None:
        """Ping the TCP streams beside the QUIC connections periodically, so that they are not closed as idle."""
        if self._keep_alive is not None and self._keep_alive.active():
            self._keep_alive.cancel()
        self._keep_alive = None
        if self._connections:
            for tcp in dict.fromkeys(self._connections.values()):
                tcp.keep_open()
            self._keep_alive = self._clock.callLater(self._idle_timeout / 3, self._keep_tcp_open)

    def _tcp_ended(self, stream: ClientStream) -> None:
        """Close the QUIC connections beside a TCP stream: a process that has died sends nothing over UDP."""
        affected = [connection for connection, tcp in self._connections.items() if tcp is stream]
        for connection in affected:
            connection.abort("the TCP connection beside it has ended")
