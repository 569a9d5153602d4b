"""Fake peers and nodes, and a test case with a client and a server on loopback sockets."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, cast

from twisted.internet.defer import Deferred, succeed
from twisted.internet.protocol import Factory, Protocol, connectionDone
from twisted.internet.task import Clock, deferLater
from twisted.python.failure import Failure
from twisted.trial.unittest import TestCase
from twisted.web.resource import Resource
from zope.interface import implementer

from zlayer_consensus._http import SiteLimits, limited_site
from zlayer_consensus.errors import (
    PeerUnreachable,
)
from zlayer_consensus.network import (
    MAX_BODY_BYTES,
    Envelope,
    HttpNetwork,
    IRaftService,
    RpcReply,
    RpcRequest,
    Traffic,
    raft_service_resource,
)
from zlayer_consensus.raft import (
    VoteReply,
)
from zlayer_consensus.testing._contracts._network import ENVELOPE, RecordingService

Error = TypeVar("Error", bound=Exception)


class LoopbackCase(TestCase):
    """A service behind our own site, and a client, connected over loopback sockets."""

    def setUp(self) -> None:
        from twisted.internet import reactor

        self.reactor: Any = cast(Any, reactor)
        self.clock = Clock()
        self.node = RecordingService()
        root = Resource()
        self.served = Traffic()
        root.putChild(b"raft", raft_service_resource(self.node, clock=self.clock, traffic=self.served, insecure=True))
        limits = SiteLimits(body=MAX_BODY_BYTES)
        self.site = limited_site(root, limits=limits, reactor=self.reactor)
        self.made = 0
        build = self.site.buildProtocol

        def count(addr: Any) -> Any:
            self.made += 1
            return build(addr)

        self.patch(self.site, "buildProtocol", count)
        self.address = self.listen(self.site)
        # Deadlines pass only when the test advances the clock.
        self.network = HttpNetwork(self.reactor, clock=self.clock)
        self.peers: list[Peer] = []

    def tearDown(self) -> Any:
        return Deferred.fromCoroutine(self.close())

    async def close(self) -> None:
        """Stop the client, and wait until the servers have closed their ends, too."""
        await self.network.stop()
        while self.site.connections or any(peer.connections for peer in self.peers):
            await deferLater(self.reactor, 0.001)

    def listen(self, factory: Any) -> str:
        port = self.reactor.listenTCP(0, factory, interface="127.0.0.1")
        if isinstance(factory, Peer):
            self.peers.append(factory)
        self.addCleanup(port.stopListening)
        return f"127.0.0.1:{port.getHost().port}"

    def call(self, request: RpcRequest, address: str = "", timeout: float = 5.0) -> Deferred[RpcReply]:
        return self.network.call(address or self.address, ENVELOPE, request, timeout)

    async def unreachable(self, call: Deferred[RpcReply], sent: bool) -> str:
        """Wait for a failure of the right kind and return its reason."""
        error = await self.failing(call, PeerUnreachable)
        self.assertIs(error.sent, sent, error.reason)
        self.assertTrue(error.reason.isprintable(), error.reason)
        return error.reason

    async def failing(self, call: Deferred[RpcReply], kind: type[Error]) -> Error:
        """Wait for a failure of exactly this kind."""
        error = cast(Any, await self.assertFailure(call, kind))
        self.assertIs(type(error), kind)
        return cast(Error, error)


class Peer(Factory):
    """A fake server that reads a request, writes a given response, and optionally closes the connection."""

    noisy = False

    def __init__(self, response: bytes | Callable[[bytes], bytes], close: bool = False, at_head: bool = False) -> None:
        self.response = response
        self.close = close
        self.at_head = at_head
        self.received = 0
        self.resume: Callable[[], None] = lambda: None
        self.requests: list[bytes] = []
        self.connections = 0
        self.asked: Deferred[None] = Deferred()
        self.lost: Deferred[None] = Deferred()

    def buildProtocol(self, addr: Any) -> Protocol:
        return PeerProtocol(self)


class PeerProtocol(Protocol):
    """One connection of a :class:`Peer`."""

    def __init__(self, peer: Peer) -> None:
        self.peer = peer
        self.data = b""

    def connectionMade(self) -> None:
        self.peer.connections += 1

    def dataReceived(self, data: bytes) -> None:
        self.peer.received += len(data)
        self.data += data
        head, found, body = self.data.partition(b"\r\n\r\n")
        if not found:
            return
        if self.peer.at_head:
            # Respond before the body has arrived, and stop reading.
            self.peer.at_head = False
            transport = cast(Any, self.transport)
            transport.write(self.peer.response)
            transport.pauseProducing()
            self.peer.resume = transport.resumeProducing
            return
        lengths = [int(line[15:]) for line in head.split(b"\r\n") if line.lower().startswith(b"content-length:")]
        if len(body) < sum(lengths):
            return
        self.data = b""
        peer = self.peer
        peer.requests.append(head)
        assert self.transport is not None
        self.transport.write(peer.response(body) if callable(peer.response) else peer.response)
        if peer.close:
            self.transport.loseConnection()
        if not peer.asked.called:
            peer.asked.callback(None)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        self.peer.connections -= 1
        if not self.peer.lost.called:
            self.peer.lost.callback(None)


def http_response(body: bytes, status: bytes = b"200 OK", *headers: bytes) -> bytes:
    lines = [b"HTTP/1.1 " + status, b"Content-Length: %d" % len(body), *headers, b"", b""]
    return b"\r\n".join(lines) + body


GRANTED = VoteReply(5, 3, False, True)


@implementer(IRaftService)
class FakeNode:
    """Returns or raises ``reply``, and records the requests."""

    node_id = 2

    def __init__(self) -> None:
        self.asked: list[tuple[Envelope, RpcRequest]] = []
        self.reply: Any = GRANTED
        self.refusal: Exception | None = None

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        if self.refusal is not None:
            raise self.refusal

    def disconnected(self, envelope: Envelope) -> None:
        """Do nothing."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        self.asked.append((envelope, request))
        if isinstance(self.reply, Exception):
            raise self.reply
        return self.reply if isinstance(self.reply, Deferred) else succeed(self.reply)
