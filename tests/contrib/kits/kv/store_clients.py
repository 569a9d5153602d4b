"""Clients of three real nodes that run the key-value store, in memory and on a manual clock."""

from __future__ import annotations

from tests.kits.simulated_nodes.node_cluster import NodeCluster
from tests.kits.web.three_nodes import ThreeNodesTestCase
from zlayer_consensus import ConsensusNode, MemStateMachine
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import BaseKeyValueClient, KeyValueClient, LocalClient


class StoreTestCase(ThreeNodesTestCase):
    """Makes HTTP or local clients, depending on ``over_http``. They first contact the follower ``self.home``."""

    application = kv.APPLICATION
    over_http = False

    def setUp(self) -> None:
        super().setUp()
        self.client = self.make()
        self.other = self.make(self.away)

    def prepare(self, cluster: NodeCluster) -> None:
        cluster.make_machine = lambda: MemStateMachine(kv.KeyValueMachine())
        cluster.types = kv.TYPES

    def decode(self, data: bytes) -> object:
        return kv.decode(data)

    def make(self, node: ConsensusNode | None = None, *, alone: bool = False) -> BaseKeyValueClient:
        """Return a client that first contacts ``node``. With ``alone``, it knows no other node."""
        node = node or self.home
        client: BaseKeyValueClient
        if self.over_http:
            ids = [node.node_id, *(() if alone else self.cluster.nodes)]
            agent = self.make_agent()
            client = KeyValueClient(self.clock, [f"client{each}:8000" for each in ids], discover=False, agent=agent)
        else:
            client = LocalClient(node)
        self.addCleanup(lambda: self.result(client.close()))
        return client

    def keys(self, prefix: bytes = b"") -> list[bytes]:
        return [each.key for each in self.result(self.other.range(prefix, keys_only=True)).kvs]

    def fill(self, count: int, prefix: bytes = b"k") -> list[bytes]:
        """Put many keys, and return them."""
        keys = [b"%b%04d" % (prefix, each) for each in range(count)]
        for at in range(0, count, 128):
            self.result(self.other.txn(success=[kv.Put(key, key) for key in keys[at : at + 128]]))
        return keys
