"""A simulated datagram network, with a QUIC listener and its callers."""

from __future__ import annotations

import heapq
import itertools
import math
import tempfile
from collections.abc import Callable, Sequence
from pathlib import Path
from random import Random
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.logger import LogEvent, formatEvent, globalLogPublisher
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.network import pki
from zlayer_consensus.network import Envelope, RpcReply, RpcRequest
from zlayer_consensus.network._http._headers import identity_headers
from zlayer_consensus.network._stream._client import ClientStream
from zlayer_consensus.network.quic import QuicListener
from zlayer_consensus.network.quic._aioquic import Quic
from zlayer_consensus.network.quic._connection import Connection
from zlayer_consensus.network.quic._port import Address, Port
from zlayer_consensus.testing._contracts._network import ENVELOPE, RecordingService
from zlayer_consensus.tls import PeerTls

SERVER = "10.0.0.2", 7000
ROUND_TRIP = 0.08


class Socket:
    maxThroughput = 1

    def __init__(self, network: Datagrams, address: Address, protocol: Any) -> None:
        self.network, self.address, self.protocol = network, address, protocol

    def getHandle(self) -> Socket:
        return self

    def setsockopt(self, *_option: int) -> None:
        pass

    def write(self, datagram: bytes, address: Address) -> None:
        self.network.send(datagram, self.address, address)

    def stopListening(self) -> None:
        self.network.sockets.pop(self.address, None)


class Datagrams(Clock):
    """A reactor whose datagrams take half a round trip, unless ``drop`` returns true for their sender."""

    def __init__(self) -> None:
        super().__init__()
        self.sockets: dict[Address, Socket] = {}
        self.drop: Callable[[Address], bool] = lambda _sender: False
        self.sent: list[tuple[bytes, Address, Address]] = []
        self._travelling: list[tuple[float, int, bytes, Address, Address]] = []
        self._numbers = itertools.count(1024)

    def listenUDP(self, port: int, protocol: Any, interface: str) -> Socket:
        address = interface, port or next(self._numbers)
        self.sockets[address] = Socket(self, address, protocol)
        return self.sockets[address]

    def lose(self, fraction: float) -> None:
        random = Random(1)
        self.drop = lambda _sender: random.random() < fraction

    def send(self, datagram: bytes, sender: Address, target: Address) -> None:
        self.sent.append((datagram, sender, target))
        if not self.drop(sender):
            arrival = self.seconds() + ROUND_TRIP / 2
            heapq.heappush(self._travelling, (arrival, next(self._numbers), datagram, sender, target))

    def run(self, seconds: float, until: Callable[[], object] = lambda: False) -> None:
        end = self.seconds() + seconds
        while self.seconds() < end and not until():
            timer = min((call.getTime() for call in self.getDelayedCalls()), default=math.inf)
            arrival = self._travelling[0][0] if self._travelling else math.inf
            self.rightNow = max(self.rightNow, min(timer, arrival, end))
            while self._travelling and self._travelling[0][0] <= self.rightNow:
                _, _, datagram, sender, target = heapq.heappop(self._travelling)
                if target in self.sockets:
                    self.sockets[target].protocol.datagramReceived(datagram, sender)
            self.advance(0)


class Caller:
    """The client side of one connection."""

    def __init__(
        self, network: Datagrams, tls: PeerTls, quic: Quic, wanted: str, envelope: Envelope, host: str, version: int
    ) -> None:
        self.reason = ""
        self.accepted = False
        self.quic = quic
        self.stream = ClientStream(
            "peer",
            envelope,
            version,
            seconds=network.seconds,
            ping_timeout=5.0,
            idle_timeout=50.0,
            due=lambda _: None,
            ended=lambda _: None,
            died=lambda _: None,
        )
        self.port = Port(network, network, (host, 0))
        self.connection = Connection(quic, self.port, network, tls, wanted, greeted=self._greeted, ended=self._ended)
        self.connection.connect(SERVER, b" ".join([b"%d" % version, *dict(identity_headers(envelope)).values()]))

    def _greeted(self, connection: Connection, _greeting: bytes) -> None:
        self.accepted = True
        connection.attach(self.stream)

    def _ended(self, _connection: Connection, reason: str) -> None:
        self.reason = reason

    def call(self, request: RpcRequest) -> Deferred[RpcReply]:
        return self.stream.call(ENVELOPE, request, 60)


class CertificateTestCase(SynchronousTestCase):
    """Provides a CA, and collects log events."""

    def setUp(self) -> None:
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        self.folder = Path(directory.name)
        self.authority = pki.issue("authority", None)
        self.crl = self.folder / "revoked.pem"
        self.revoke()
        self.events: list[LogEvent] = []
        observer: Any = self.events.append
        globalLogPublisher.addObserver(observer)
        self.addCleanup(globalLogPublisher.removeObserver, observer)

    @property
    def log(self) -> str:
        return "\n".join(map(formatEvent, self.events))

    def revoke(self, *holders: pki.Holder) -> None:
        self.crl.write_bytes(pki.revocation_list(self.authority, holders))

    def tls(self, name: str, chain: Sequence[pki.Holder] = ()) -> PeerTls:
        paths = pki.write(self.folder / name, chain or [pki.issue(name, self.authority)], [self.authority])
        return PeerTls(*paths, str(self.crl))


class SimulatedCase(CertificateTestCase):
    """Node 2 listens, and node 1 can call it."""

    def setUp(self) -> None:
        super().setUp()
        self.network = Datagrams()
        self.service = RecordingService()
        self.client_tls, self.server_tls = self.tls("node-1"), self.tls("node-2")
        self.listener = self.listen()

    def listen(self, tls: Any = None) -> QuicListener:
        return QuicListener(self.service, self.network, SERVER[1], SERVER[0], tls=tls or self.server_tls)

    def dial(
        self, quic: Quic | None = None, wanted: str = "node-2", host: str = "10.0.0.1", version: int = 1
    ) -> Caller:
        return Caller(self.network, self.client_tls, quic or Quic(self.client_tls), wanted, ENVELOPE, host, version)

    def connect(self, quic: Quic | None = None, wanted: str = "node-2", version: int = 1) -> Caller:
        """Return a caller that has been accepted or refused."""
        caller = self.dial(quic, wanted, version=version)
        self.network.run(10, lambda: caller.accepted or caller.reason)
        self.network.run(2 * ROUND_TRIP)
        return caller

    def timed(self, call: Deferred[RpcReply]) -> float:
        """Wait for a reply, and return how many round trips that took."""
        started = self.network.seconds()
        self.network.run(60, lambda: call.called)
        self.successResultOf(call)
        return (self.network.seconds() - started) / ROUND_TRIP
