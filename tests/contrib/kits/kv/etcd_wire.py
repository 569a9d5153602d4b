"""A simulated cluster of the key-value store, and clients that send it raw requests in etcd's JSON protocol."""

from __future__ import annotations

import json
from base64 import b64encode
from typing import Any, ClassVar

from twisted.trial.unittest import SynchronousTestCase
from twisted.web.resource import Resource
from twisted.web.server import Site

from tests.contrib.kits.kv.hosts import store_host
from tests.kits.config_files import BOOTSTRAP, parse
from tests.kits.simulated_nodes.node_cluster import NodeCluster
from tests.kits.web.wire import Wire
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
