"""Clients of three real nodes that run the key-value store, in memory and on a manual clock."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.web.server import Site

from tests.kits.simulated_nodes.node_cluster import NodeCluster
from tests.kits.web.connections import ConnectionsTestCase
from tests.kits.web.hosts import client_resource
from zlayer_consensus import ConsensusNode, MemStateMachine
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import BaseKeyValueClient, KeyValueClient, LocalClient
from zlayer_consensus.errors import OutcomeUnknown

T = TypeVar("T")


class StoreTestCase(ConnectionsTestCase):
    """Makes HTTP or local clients, depending on ``over_http``. They first contact the follower ``self.home``."""

    cluster: NodeCluster
    over_http = False

    def setUp(self) -> None:
        self.cluster = cluster = NodeCluster(self, election_timeout_min_ms=600, election_timeout_max_ms=900)
        cluster.make_machine = lambda: MemStateMachine(kv.KeyValueMachine())
        cluster.types = kv.TYPES
        cluster.step = 0.01
        super().setUp()
        self.leader = cluster.bootstrap(1, 2, 3)
        cluster.run(0.5)
        self.home, self.away = cluster.followers()
        self.client = self.make()
        self.other = self.make(self.away)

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

    def make_site(self, node: ConsensusNode) -> Site:
        return Site(client_resource(node, kv.APPLICATION, self.clock), timeout=None, reactor=self.clock)

    def delay_results(self, kind: type, seconds: float | None, count: int = 1_000_000) -> None:
        """Apply the next commands of a kind, but return their results late; with None, lose them."""
        left = [count]

        def patch(node: ConsensusNode) -> None:
            propose = node._writes.propose

            def delaying(data: bytes, **options: Any) -> Deferred[Any]:
                proposal = propose(data, **options)
                if not isinstance(kv.decode(data), kind) or not left[0]:
                    return proposal
                left[0] -= 1
                if seconds is None:
                    return proposal.addBoth(lambda _: Failure(OutcomeUnknown("the result was lost")))
                return proposal.addBoth(lambda result: deferLater(self.clock, seconds, lambda: result))

            self.patch(node._writes, "propose", delaying)

        for each in self.cluster.nodes.values():
            patch(each)

    def result(self, waiting: Deferred[T] | Coroutine[Any, Any, T], seconds: float = 30.0) -> T:
        return self.cluster.result(ensureDeferred(waiting), seconds)

    def error(
        self, kind: type[Exception], waiting: Deferred[Any] | Coroutine[Any, Any, Any], seconds: float = 30
    ) -> Any:
        return self.cluster.error(ensureDeferred(waiting), kind, seconds)

    def wait(self, seconds: float) -> None:
        self.cluster.run(seconds, 0.02)

    def keys(self, prefix: bytes = b"") -> list[bytes]:
        return [each.key for each in self.result(self.other.range(prefix, keys_only=True)).kvs]

    def fill(self, count: int, prefix: bytes = b"k") -> list[bytes]:
        """Put many keys, and return them."""
        keys = [b"%b%04d" % (prefix, each) for each in range(count)]
        for at in range(0, count, 128):
            self.result(self.other.txn(success=[kv.Put(key, key) for key in keys[at : at + 128]]))
        return keys
