"""A listener's closed TLS connections are freed by reference counting, since the collector skips frozen objects."""

from __future__ import annotations

import gc
import os
import tempfile
import weakref
from typing import Any

from twisted.internet import reactor as _reactor
from twisted.internet import tcp
from twisted.internet.defer import Deferred, succeed
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase
from zope.interface import implementer

from zlayer_consensus.network import (
    Envelope,
    HttpNetwork,
    IRaftService,
    RpcReply,
    RpcRequest,
    StreamNetwork,
    raft_site,
)
from zlayer_consensus.raft import RunId
from zlayer_consensus.testing._contracts._network import REPLIES, REQUESTS
from zlayer_consensus.tls import CertificateAuthority, PeerTls

reactor: Any = _reactor


@implementer(IRaftService)
class Voter:
    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        """Admit everybody."""

    def disconnected(self, envelope: Envelope) -> None:
        """Do nothing."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        return succeed(REPLIES["vote"])


class ClosedConnectionTests(TestCase):
    def setUp(self) -> None:
        self.directory = self.enterContext(tempfile.TemporaryDirectory())
        CertificateAuthority(self.directory).issue({"node-1": [], "node-2": []})

    def tls(self, name: str) -> PeerTls:
        return PeerTls(*(os.path.join(self.directory, name, f"{f}.pem") for f in ("certificate", "key", "authority")))

    async def assert_freed(self, network: HttpNetwork, transport: str) -> None:
        """Connect, freeze all objects, and abort. The listener's transports, with the unsent data, must be gone."""
        self.addCleanup(network.stop)
        port = reactor.listenTCP(
            0, self.tls("node-2").listen(raft_site(Voter(), reactor), reactor), interface="127.0.0.1"
        )
        self.addCleanup(port.stopListening)
        others = set(reactor.getReaders())
        address = f"127.0.0.1:{port.getHost().port}"
        envelope = Envelope(b"c" * 16, 1, b"1" * 16, 2, b"2" * 16, RunId(1, b"1" * 8), target_name="node-2")
        await network.call(address, envelope, REQUESTS["vote"], 30.0)
        while network.transport(address) != transport:
            await deferLater(reactor, 0.01)
        connections = weakref.WeakSet(
            each for each in set(reactor.getReaders()) - others if isinstance(each, tcp.Server)
        )
        self.assertGreaterEqual(len(connections), 1)
        gc.collect()
        gc.freeze()
        _ = [each.abortConnection() for each in connections]
        while any(each.connected for each in connections):
            await deferLater(reactor, 0.01)
        await network.stop()
        await deferLater(reactor, 0.01)
        gc.collect()
        self.assertEqual(list(connections), [])

    async def test_closed_http_connection_is_freed_despite_gc_freeze(self) -> None:
        await self.assert_freed(HttpNetwork(reactor, tls=self.tls("node-1")), "http")

    async def test_closed_stream_is_freed_despite_gc_freeze(self) -> None:
        await self.assert_freed(StreamNetwork(reactor, tls=self.tls("node-1")), "stream")
