"""Runs the public ``NetworkContract`` suite against the built-in transports."""

from __future__ import annotations

import tempfile
from pathlib import Path
from random import Random
from typing import Any

from twisted.internet import reactor as _reactor
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IListeningPort, IProtocolFactory
from twisted.internet.task import deferLater
from twisted.trial.unittest import SkipTest, SynchronousTestCase, TestCase

from zlayer_consensus._http import LimitedSite
from zlayer_consensus.network import (
    Envelope,
    HttpNetwork,
    INetwork,
    IRaftService,
    RpcReply,
    RpcRequest,
    StreamNetwork,
    raft_site,
)
from zlayer_consensus.network._endpoints import ENDPOINT_OF, ENDPOINTS
from zlayer_consensus.network._stream._pool import _Link
from zlayer_consensus.testing import MemoryNetwork, NetworkContract
from zlayer_consensus.testing._contracts._network import REPLIES, REQUESTS
from zlayer_consensus.tls import CertificateAuthority, PeerTls

reactor: Any = _reactor


class HttpNetworkTests(NetworkContract, TestCase):
    """Uses loopback sockets."""

    def setUp(self) -> None:
        self.servers: dict[str, tuple[IListeningPort, LimitedSite]] = {}

    def make_network(self) -> INetwork:
        return HttpNetwork(reactor)

    async def serve(self, service: IRaftService, address: str = "") -> str:
        site = raft_site(service, reactor, insecure=True)
        port = reactor.listenTCP(int(address.partition(":")[2] or 0), self.factory(site), interface="127.0.0.1")
        address = f"127.0.0.1:{port.getHost().port}"
        self.servers[address] = port, site
        return address

    def factory(self, site: LimitedSite) -> IProtocolFactory:
        return site

    async def stop_serving(self, address: str) -> None:
        port, site = self.servers.pop(address)
        await maybeDeferred(port.stopListening)
        site.abort_connections(site.connections)
        await deferLater(reactor, 0)


class StreamNetworkHttpFallbackTests(HttpNetworkTests):
    """Each test makes new connections, so most calls are single HTTP requests while streams are being opened."""

    def make_network(self) -> INetwork:
        return StreamNetwork(reactor)


class _OnlyStreams(StreamNetwork):
    """Makes each call wait until a stream is open or has failed to open."""

    def call(
        self, address: str, envelope: Envelope, request: RpcRequest, timeout: float, progress: Any = None
    ) -> Deferred[RpcReply]:
        link = self._pool._links.setdefault((address, ENDPOINT_OF[type(request)].lane), _Link())
        call = super().call
        if link.stream or self._stopped or not (envelope.cluster_id and envelope.target_incarnation):
            return call(address, envelope, request, timeout, progress)
        if link.attempt is None:
            attempt = Deferred.fromCoroutine(self._pool._open_stream(link, address, envelope))
            link.attempt = attempt.addErrback(lambda _: None)
        turn: Deferred[None] = Deferred()
        _ = link.attempt.addCallback(turn.callback)
        return turn.addCallback(lambda _: call(address, envelope, request, timeout, progress))


class StreamNetworkTests(HttpNetworkTests):
    """Every call goes over a stream."""

    def make_network(self) -> INetwork:
        return _OnlyStreams(reactor)


class TlsStreamNetworkTests(StreamNetworkTests):
    """Every call goes over a stream with TLS."""

    def test_three_nodes_form_a_cluster(self) -> None:
        raise SkipTest("each node needs a certificate; see tests/processes/test_tls.py")

    def setUp(self) -> None:
        super().setUp()
        directory = tempfile.TemporaryDirectory()
        self.addCleanup(directory.cleanup)
        CertificateAuthority(directory.name).issue({"node-1": []})
        folder = Path(directory.name, "node-1")
        self.tls = PeerTls(*(str(folder / f"{kind}.pem") for kind in ("certificate", "key", "authority")))

    def make_network(self) -> INetwork:
        return _OnlyStreams(reactor, tls=self.tls)

    def factory(self, site: LimitedSite) -> IProtocolFactory:
        return self.tls.listen(site, reactor)


class MemoryNetworkTests(NetworkContract, TestCase):
    def setUp(self) -> None:
        self.memory = MemoryNetwork(reactor, Random(1))
        self.count = 0

    def _new_address(self) -> str:
        self.count += 1
        return f"address {self.count}"

    def make_network(self) -> INetwork:
        return self.memory.endpoint(self._new_address())

    async def serve(self, service: IRaftService, address: str = "") -> str:
        address = address or self._new_address()
        self.memory.attach(address, service)
        return address

    async def stop_serving(self, address: str) -> None:
        self.memory.detach(address)


class MemoryStreamTests(MemoryNetworkTests):
    def setUp(self) -> None:
        super().setUp()
        self.memory = MemoryNetwork(reactor, Random(1), streams=True)


class ExampleMessageTests(SynchronousTestCase):
    def test_contract_suite_has_an_example_request_and_reply_for_every_rpc(self) -> None:
        for examples, kinds in (
            (REQUESTS, {name: endpoint.request for name, endpoint in ENDPOINTS.items()}),
            (REPLIES, {name: endpoint.reply for name, endpoint in ENDPOINTS.items()}),
        ):
            self.assertEqual({name: type(example) for name, example in examples.items()}, kinds)
