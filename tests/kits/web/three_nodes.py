"""Three real nodes with their interface for clients, in memory and on a manual clock."""

from __future__ import annotations

from collections.abc import Coroutine
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, ensureDeferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from twisted.web.server import Site

from tests.kits.applications.keys import KEYS
from tests.kits.simulated_nodes.node_cluster import NodeCluster
from tests.kits.web.connections import ConnectionsTestCase
from tests.kits.web.hosts import client_resource
from tests.kits.web.keys_clients import KeysClient
from zlayer_consensus import Application, ConsensusNode, MemStateMachine
from zlayer_consensus._calls.protocol import Call, decode_calls
from zlayer_consensus.client._caller import Caller
from zlayer_consensus.errors import OutcomeUnknown

T = TypeVar("T")


def record_requests(test: SynchronousTestCase) -> list[list[Call]]:
    """Return a list that collects the calls of each request that any client sends from now on."""
    requests: list[list[Call]] = []
    call = Caller.call

    def record(caller: Caller, url: str, request: Any, *arguments: Any) -> Any:
        if request.target == "/v1/calls":
            requests.append(decode_calls(request.body))
        return call(caller, url, request, *arguments)

    test.patch(Caller, "call", record)
    return requests


class ThreeNodesTestCase(ConnectionsTestCase):
    """Has the node ``leader``, and its followers ``home`` and ``away``."""

    application: Application[Any, Any, Any]
    cluster: NodeCluster

    def setUp(self) -> None:
        self.cluster = cluster = NodeCluster(self, election_timeout_min_ms=600, election_timeout_max_ms=900)
        self.prepare(cluster)
        cluster.step = 0.01
        super().setUp()
        self.leader = cluster.bootstrap(1, 2, 3)
        cluster.run(0.5)
        self.home, self.away = cluster.followers()

    def prepare(self, cluster: NodeCluster) -> None:
        """Give the cluster its application."""
        raise NotImplementedError

    def decode(self, data: Any) -> object:
        """Return the command in what the interface gives to a node."""
        raise NotImplementedError

    def make_site(self, node: ConsensusNode) -> Site:
        return Site(client_resource(node, self.application, self.clock), timeout=None, reactor=self.clock)

    def delay_results(self, kind: type, seconds: float | None, count: int = 1_000_000) -> None:
        """Apply the next commands of a kind, but return their results late; with None, lose them."""
        left = [count]

        def patch(node: ConsensusNode) -> None:
            propose = node._writes.propose

            def delaying(data: bytes, **options: Any) -> Deferred[Any]:
                proposal = propose(data, **options)
                if not isinstance(self.decode(data), kind) or not left[0]:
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


class KeysTestCase(ThreeNodesTestCase):
    """The nodes run ``keys``. ``client`` first contacts ``home``, and ``other`` first contacts ``away``."""

    application = KEYS

    def setUp(self) -> None:
        super().setUp()
        self.client = self.make(self.home)
        self.other = self.make(self.away)

    def prepare(self, cluster: NodeCluster) -> None:
        cluster.make_machine = lambda: MemStateMachine(KEYS.make_machine())
        cluster.application = KEYS.replace(check_command=lambda _state, command, _quota: self.check_command(command))

    def check_command(self, command: object) -> None:
        """Accept every command; a test may replace this."""

    def decode(self, data: Any) -> object:
        return data.command

    def make(self, node: ConsensusNode) -> KeysClient:
        """Return a client that first contacts ``node``."""
        addresses = [f"client{each}:8000" for each in (node.node_id, *self.cluster.nodes)]
        client = KeysClient(self.clock, addresses, discover=False, agent=self.make_agent())
        self.addCleanup(lambda: self.result(client.close()))
        return client
