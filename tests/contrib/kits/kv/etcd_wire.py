"""A simulated cluster of the key-value store, and clients that send it raw requests in etcd's JSON protocol."""

from __future__ import annotations

import json
from base64 import b64encode
from typing import Any, ClassVar

from twisted.internet.address import IPv4Address
from twisted.internet.error import ConnectionDone
from twisted.internet.testing import StringTransport
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.resource import Resource
from twisted.web.server import Site

from tests.contrib.kits.kv.hosts import store_host
from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.node_cluster import NodeCluster
from zlayer_consensus import Host
from zlayer_consensus._access.admission import TimeBudget
from zlayer_consensus._config.clients import Clients
from zlayer_consensus.contrib.kv import KeyValueMachine, KeyValueService
from zlayer_consensus.daemon._api._monitoring._components import Components
from zlayer_consensus.daemon._api._mount import MountedResource
from zlayer_consensus.daemon._api._resource import client_resource
from zlayer_consensus.daemon._api._web._errors import ErrorResponses
from zlayer_consensus.daemon._assembly import client_site
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.storage import MemStateMachine

NATIVE = {"X-ZLayer-Errors": "native"}


def b64(value: bytes | str) -> str:
    return b64encode(value.encode() if isinstance(value, str) else value).decode()


class Wire(StringTransport):
    """A connection that carries one request, and records the response as it arrives."""

    producer: Any

    def __init__(self, site: Site, request: bytes) -> None:
        super().__init__(peerAddress=IPv4Address("TCP", "192.0.2.1", 1), lenient=True)
        self.aborted = self._is_closed = False
        self.reads = True
        """If False, the buffer is full after the next write."""
        self.channel: Any = site.buildProtocol(IPv4Address("TCP", "192.0.2.1", 1))
        self.channel.makeConnection(self)
        self.channel.dataReceived(request)

    def write(self, data: bytes) -> None:
        super().write(data)
        if not self.reads:
            self.producer.pauseProducing()

    def writeSequence(self, data: Any) -> None:
        self.write(b"".join(data))

    def abortConnection(self) -> None:
        self.aborted = True

    def read_again(self) -> None:
        self.reads = True
        self.producer.resumeProducing()

    def hang_up(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            self.channel.connectionLost(Failure(ConnectionDone()))

    @property
    def head(self) -> bytes:
        return bytes(self.value().partition(b"\r\n\r\n")[0].lower())

    @property
    def status(self) -> int:
        return int(self.head.split()[1])

    @property
    def is_chunked(self) -> bool:
        return b"transfer-encoding: chunked" in self.head

    @property
    def chunks(self) -> list[bytes]:
        """The chunks of the body, with the empty one that ends it."""
        rest, chunks = self.value().partition(b"\r\n\r\n")[2], []
        while rest:
            size, _, rest = rest.partition(b"\r\n")
            chunks.append(rest[: int(size, 16)])
            rest = rest[int(size, 16) + 2 :]
        return chunks

    @property
    def is_complete(self) -> bool:
        return self.chunks[-1:] == [b""] if self.is_chunked else bool(self.head)

    @property
    def json(self) -> Any:
        return json.loads(b"".join(self.chunks) if self.is_chunked else self.value().partition(b"\r\n\r\n")[2])

    @property
    def messages(self) -> list[Any]:
        """The messages of a watch. Each must be one chunk, and one line."""
        chunks = [chunk for chunk in self.chunks if chunk]
        assert all(chunk.endswith(b"\n") and chunk.count(b"\n") == 1 for chunk in chunks), chunks
        return [json.loads(chunk) for chunk in chunks]


class EtcdCase(SynchronousTestCase):
    """Three nodes. Requests go to a follower unless they name a node."""

    mounted: ClassVar[bool] = False
    """Whether the interface is a part of a plain twisted.web site, rather than the node's own listener."""
    connections: ClassVar[int] = 1000

    def setUp(self) -> None:
        self.clients = Clients()
        self.cluster = cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine(KeyValueMachine())
        self.lead = cluster.bootstrap(1, 2, 3)
        self.node = cluster.followers()[0]
        self.sites: dict[int, Any] = {}
        self.hosts: dict[int, Host] = {}
        self.stores: dict[int, KeyValueService] = {}
        for node in cluster.nodes.values():
            self.serve(node)
        cluster.settle()

    def serve(self, node: ConsensusNode) -> None:
        clock, errors = self.cluster.clock, ErrorResponses(node)
        budget = TimeBudget(clock)
        site = None if self.mounted else client_site(parse(BOOTSTRAP), clock, self.connections, budget, errors)
        components = Components(errors=errors, site=site)
        self.hosts[node.node_id], self.stores[node.node_id] = store_host(
            node, clock, components, clients=self.clients, budget=budget
        )
        root = client_resource(self.hosts[node.node_id])
        if site is None:
            parent: Any = Resource()
            parent.putChild(b"store", MountedResource(root, errors))
            self.sites[node.node_id] = Site(parent, reactor=clock)
        else:
            self.sites[node.node_id] = site
            root.serve_at(site)

    def send(
        self, path: str, body: Any = b"", headers: dict[str, str] | None = None, node: ConsensusNode | None = None
    ) -> Wire:
        """Start a request. A relative path is below ``/v3``. If ``body`` is None, the method is GET."""
        path = ("/store" if self.mounted else "") + (path if path.startswith("/") else f"/v3/{path}")
        data = body if isinstance(body, bytes) else b"" if body is None else json.dumps(body).encode()
        fields = {"Host": "localhost", "Content-Length": str(len(data)), **(headers or {})}
        lines = [f"{'GET' if body is None else 'POST'} {path} HTTP/1.1", *map(": ".join, fields.items()), "", ""]
        wire = Wire(self.sites[(node or self.node).node_id], "\r\n".join(lines).encode() + data)
        self.addCleanup(wire.hang_up)
        return wire

    def request(
        self, path: str, body: Any = b"", headers: dict[str, str] | None = None, node: ConsensusNode | None = None
    ) -> Wire:
        """Send a request, and wait for the whole response."""
        wire = self.send(path, body, headers, node)
        self.cluster.until(lambda: wire.is_complete)
        wire.hang_up()
        return wire

    def call(
        self, path: str, body: Any = b"", headers: dict[str, str] | None = None, node: ConsensusNode | None = None
    ) -> Any:
        """Return the JSON of a request that must succeed."""
        wire = self.request(path, body, headers, node)
        self.assertEqual(wire.status, 200, wire.value())
        return wire.json

    def put(self, key: str, value: bytes | str = "", **fields: Any) -> int:
        """Set a key; return the revision."""
        return int(self.call("kv/put", {"key": b64(key), "value": b64(value), **fields})["header"]["revision"])

    def watch(self, key: str, headers: dict[str, str] | None = None, **fields: Any) -> Wire:
        """Open a watch, and wait for the start of its response."""
        wire = self.send("watch", {"create_request": {"key": b64(key), **fields}}, headers)
        self.cluster.until(lambda: bool(wire.head))
        return wire
