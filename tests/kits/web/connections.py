"""Connections in memory between clients and the nodes of a simulated cluster."""

from __future__ import annotations

import math
from collections import deque
from collections.abc import Callable
from typing import Any

from twisted.internet.address import IPv4Address
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionLost, ConnectionRefusedError
from twisted.internet.protocol import Factory
from twisted.internet.task import Clock
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.client import Agent, HTTPConnectionPool
from twisted.web.server import Site

from zlayer_consensus import ConsensusNode


class End(StringTransport):
    """One end of a connection. What the other end has written waits in ``incoming`` until it is delivered."""

    peer: End
    protocol: Any

    def __init__(self, clock: Clock, is_frozen: Callable[[], bool]) -> None:
        super().__init__(IPv4Address("TCP", "127.0.0.1", 8000), IPv4Address("TCP", "127.0.0.1", 50000))
        self.incoming: deque[bytes | None] = deque()
        self.received = 0
        self.limit = math.inf
        """The connection is reset once it has received more bytes."""
        self.is_open = True
        self.is_watch = False
        self._clock = clock
        self._is_frozen = is_frozen
        self._is_paused = False

    def write(self, data: bytes) -> None:
        if self.is_open and not self.disconnecting:
            self.is_watch |= data.startswith(b"POST /v3/watch")
            self.peer.incoming.append(data)
            self.peer.deliver_soon()

    def writeSequence(self, data: Any) -> None:
        self.write(b"".join(data))

    def loseConnection(self) -> None:
        if not self.disconnecting:
            self.disconnecting = True
            self.peer.incoming.append(None)
            self.peer.deliver_soon()
            self._clock.callLater(0, self.close)

    abortConnection = stopProducing = loseConnection

    def pauseProducing(self) -> None:
        self._is_paused = True

    def resumeProducing(self) -> None:
        self._is_paused = False
        self.deliver_soon()

    def deliver_soon(self) -> None:
        if self.incoming:
            self._clock.callLater(0.001, self._deliver)

    def close(self) -> None:
        if self.is_open:
            self.is_open = False
            self.protocol.connectionLost(Failure(ConnectionLost()))

    def _deliver(self) -> None:
        while self.incoming and self.is_open and not self._is_paused and not self._is_frozen():
            data = self.incoming.popleft()
            if data is None or self.received > self.limit:
                self.peer.close()
                self.close()
            else:
                self.received += len(data)
                self.protocol.dataReceived(data)


class ConnectionsTestCase(SynchronousTestCase):
    """Connects clients to the nodes of ``self.cluster``, whose client addresses are ``clientID:8000``."""

    cluster: Any

    def setUp(self) -> None:
        self.clock = self.cluster.clock
        self.frozen: set[int] = set()
        """The nodes whose connections to clients deliver nothing."""
        self.connections: list[End] = []
        """The clients' ends."""
        self._sites: dict[int, Site] = {}
        self.addCleanup(self.cut)

    def make_site(self, node: ConsensusNode) -> Site:
        raise NotImplementedError

    def make_agent(self) -> Any:
        pool = HTTPConnectionPool(self.clock)
        pool.retryAutomatically = False
        self.addCleanup(pool.closeCachedConnections)
        return Agent.usingEndpointFactory(self.clock, self, pool)

    def endpointForURI(self, uri: Any) -> Any:
        """See ``IAgentEndpointFactory``."""
        test, node_id = self, int(uri.host.removeprefix(b"client"))

        class Endpoint:
            def connect(self, factory: Factory) -> Deferred[Any]:
                return test._connect(node_id, factory)

        return Endpoint()

    def _connect(self, node_id: int, factory: Factory) -> Deferred[Any]:
        node = self.cluster.nodes.get(node_id)
        if node is None:
            return fail(ConnectionRefusedError())
        if node_id not in self._sites:
            self._sites[node_id] = self.make_site(node)
        client, server = (End(self.clock, lambda: node_id in self.frozen) for _ in range(2))
        client.peer, server.peer = server, client
        for end, its_factory in ((server, self._sites[node_id]), (client, factory)):
            end.protocol = its_factory.buildProtocol(end.getPeer())
            end.protocol.makeConnection(end)
        self.connections.append(client)
        return succeed(client.protocol)

    def cut(self) -> None:
        """Reset all client connections, and lose the data in transit."""
        connections, self.connections = self.connections, []
        for each in connections:
            each.peer.close()
            each.close()
