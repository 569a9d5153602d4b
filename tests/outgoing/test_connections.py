"""Pooled connections that a NAT has forgotten: only the first one costs a timeout."""

from __future__ import annotations

import os
import tempfile
from typing import Any

from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import Clock, deferLater
from twisted.trial.unittest import TestCase

from tests.kits.relay import Relay
from zlayer_consensus.errors import PeerUnreachable
from zlayer_consensus.network import HttpNetwork, RpcReply, raft_site
from zlayer_consensus.raft import AppendRequest
from zlayer_consensus.testing._network_contracts import ENVELOPE, REPLIES, REQUESTS, RecordingService
from zlayer_consensus.tls import Authority, PeerTls

reactor: Any = _reactor


class ForgottenConnectionTests(TestCase):
    timeout = 30

    def setUp(self) -> None:
        self.clock = Clock()
        self.service = RecordingService()
        self.site = raft_site(self.service, reactor)
        tls = self.tls()
        port = reactor.listenTCP(0, tls.listen(self.site, reactor) if tls else self.site, interface="127.0.0.1")
        self.addCleanup(port.stopListening)
        self.relay = Relay(reactor, f"127.0.0.1:{port.getHost().port}")
        self.network = HttpNetwork(reactor, clock=self.clock, tls=tls)
        self.addCleanup(lambda: Deferred.fromCoroutine(self.close()))

    def tls(self) -> PeerTls | None:
        return None

    async def close(self) -> None:
        await self.network.stop()
        await self.relay.close()
        while self.site.connections:
            await deferLater(reactor, 0.001)

    def call(self, name: str) -> Deferred[RpcReply]:
        return self.network.call(self.relay.address, ENVELOPE, REQUESTS[name], 1.0)

    async def test_one_timeout_closes_those_of_every_kind_of_traffic(self) -> None:
        names = ["append"] * 10 + ["vote"] * 3
        await gatherResults([self.call(name) for name in names])
        self.relay.forget()
        lost = self.call("append")
        self.clock.advance(1)
        calls = [self.call(name) for name in names]
        await self.assertFailure(lost, PeerUnreachable)
        self.assertEqual(await gatherResults(calls), [REPLIES[name] for name in names])

    async def test_connection_that_has_worked_meanwhile_is_kept(self) -> None:
        """A slow disk must not cost each heartbeat a handshake."""
        await self.call("heartbeat")
        self.service.hold(AppendRequest)
        slow = self.call("append")
        await self.service.holds(1)
        await self.call("heartbeat")
        self.clock.advance(1)
        await self.assertFailure(slow, PeerUnreachable)
        await self.call("heartbeat")
        self.assertEqual(self.relay.accepted, 2)


class ForgottenTlsConnectionTests(ForgottenConnectionTests):
    def tls(self) -> PeerTls:
        directory = self.enterContext(tempfile.TemporaryDirectory())
        Authority(directory).issue({"node-1": []})
        return PeerTls(
            *(os.path.join(directory, "node-1", f"{kind}.pem") for kind in ("certificate", "key", "authority"))
        )
