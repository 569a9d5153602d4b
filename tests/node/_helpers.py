"""Helpers that several test modules of the node share."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.simulated_nodes.node_cluster import NodeCluster
from zlayer_consensus import Application, ConsensusNode
from zlayer_consensus.network import Envelope, IRaftService, ProposeRequest, RpcReply, RpcRequest
from zlayer_consensus.status import MembershipStatus, MemberStatus
from zlayer_consensus.storage import MemStateMachine

OPERATIONS_WITH_TIMEOUT: dict[str, Callable[[ConsensusNode, Any], Deferred[Any]]] = {
    "propose": lambda node, timeout: node.propose(["set", "key", 1], timeout=timeout),
    "propose_with_index": lambda node, timeout: node.propose_with_index(["set", "key", 1], timeout=timeout),
    "register_session": lambda node, timeout: node.register_session(timeout=timeout),
    "read_state": lambda node, timeout: node.read_state(lambda machine: 1, timeout=timeout),
    "ensure_linearizable": lambda node, timeout: node.ensure_linearizable(timeout=timeout),
    "add_learner": lambda node, timeout: node.add_learner(9, "node9:7000", timeout=timeout),
    "add_voter": lambda node, timeout: node.add_voter(9, "node9:7000", timeout=timeout),
    "add_member": lambda node, timeout: node.add_member(9, "node9:7000", wait=False, timeout=timeout),
    "remove_member": lambda node, timeout: node.remove_member(3, timeout=timeout),
    "change_membership": lambda node, timeout: node.change_membership([1, 2], timeout=timeout),
    "move_member": lambda node, timeout: node.move_member(3, "elsewhere:7000", timeout=timeout),
    "transfer_leadership": lambda node, timeout: node.transfer_leadership(timeout=timeout),
    "wait.metrics": lambda node, timeout: node.wait.metrics(lambda metrics: False, timeout=timeout),
    "wait.applied_index_at_least": lambda node, timeout: node.wait.applied_index_at_least(1000, timeout=timeout),
}


def member_in(membership: MembershipStatus, node_id: int) -> MemberStatus:
    member = membership.member(node_id)
    assert member is not None
    return member


@implementer(IRaftService)
class ForwardSpy:
    """Wraps a node to count the requests forwarded to it, and lets a test replace the response."""

    def __init__(self, cluster: NodeCluster, node: ConsensusNode) -> None:
        self.node = node
        self.sizes: list[int] = []
        self.bytes: list[int] = []
        self.now = self.peak = 0
        self.respond: Callable[[ProposeRequest], Deferred[RpcReply]] | None = None
        cluster.network.attach(node.peer_address, self)
        self.node_id = node.node_id

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        self.node.raft_service.admit(envelope, kind)

    def disconnected(self, envelope: Envelope) -> None:
        """Do nothing."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        if not isinstance(request, ProposeRequest):
            return self.node.raft_service.handle(envelope, request)
        self.sizes.append(len(request.proposals))
        self.bytes.append(sum(len(each.payload) for each in request.proposals))
        self.now += 1
        self.peak = max(self.peak, self.now)

        def ended(result: Any) -> Any:
            self.now -= 1
            return result

        respond: Callable[[Any], Deferred[RpcReply]] = self.respond or (
            lambda each: self.node.raft_service.handle(envelope, each)
        )
        return respond(request).addBoth(ended)


class Gate:
    """Holds back the calls of a method until it is opened, and then makes them in their order."""

    def __init__(self, test: SynchronousTestCase, target: object, method: str) -> None:
        self.held: list[Deferred[None]] = []
        self._original = getattr(target, method)
        self._patch = test.patch(target, method, self._hold)
        test.addCleanup(self.open)

    def _hold(self, *arguments: object) -> Deferred[Any]:
        self.held.append(Deferred())
        return self.held[-1].addCallback(lambda _: self._original(*arguments))

    def open(self) -> None:
        while self.held:
            self.held.pop(0).callback(None)
        self._patch.restore()


class SentRequest(NamedTuple):
    address: str
    request: RpcRequest
    timeout: float


def record_requests(cluster: NodeCluster, node: ConsensusNode, kind: type[RpcRequest]) -> list[SentRequest]:
    """Return a list that collects the requests of one kind that a node sends, whether or not they arrive."""
    sent: list[SentRequest] = []
    network = cluster.network.endpoint(node.peer_address)
    call = network.call

    def record(address: str, envelope: Envelope, request: RpcRequest, timeout: float, *rest: Any) -> Deferred[RpcReply]:
        if isinstance(request, kind):
            sent.append(SentRequest(address, request, timeout))
        return call(address, envelope, request, timeout, *rest)

    cluster.test.patch(network, "call", record)
    return sent


class UpgradeTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)

    def install(self, application: Application) -> None:
        """Let the nodes that are created from now on run this application."""
        cluster = self.cluster
        cluster.make_machine = lambda: MemStateMachine(application.make_machine())
        cluster.types, cluster.version = application.types, application.version
        cluster.application_name, cluster.command_version = application.name, application.command_version

    def replace(self, node_id: int, application: Application, **settings: Any) -> ConsensusNode:
        """Shut a node down, and start this application on its data."""
        node = self._restart(node_id, application, **settings)
        self.cluster.leader()
        return node

    def replace_all(self, application: Application) -> None:
        """Replace the application of all nodes at once, and wait until they have applied the same entries."""
        for node_id in list(self.cluster.nodes):
            self._restart(node_id, application)
        self.cluster.leader()
        self.cluster.settle()

    def _restart(self, node_id: int, application: Application, **settings: Any) -> ConsensusNode:
        if node_id in self.cluster.nodes:
            self.cluster.result(self.cluster.nodes[node_id].shutdown())
            self.cluster.crash(node_id)
        old: Any = next(node for node in reversed(self.cluster.dead) if node.node_id == node_id)
        self.install(application)
        log = self.cluster.logs[node_id].reopened()
        return self.cluster.make(node_id, log, old._runtime.store.reopened(application.make_machine()), **settings)

    def bootstrap_without_election(self, *ids: int) -> None:
        """Bootstrap a cluster whose nodes do not hold an election before they are restarted."""
        members = [self.cluster.member(node_id) for node_id in ids]
        patient = {"election_timeout_min_ms": 20_000, "election_timeout_max_ms": 30_000}
        for node_id in ids:
            _ = self.cluster.make(node_id, **patient).bootstrap(members).addErrback(lambda _stopped: None)
        self.cluster.until(lambda: all(node.metrics().last.index == 1 for node in self.cluster.nodes.values()))
        self.cluster.run(0.1)

    def refusal(self, node_id: int, application: Application, kind: type[Exception]) -> Any:
        """Start an application, and return why it stops: at once, or when it learns what is committed."""
        try:
            node = self.replace(node_id, application)
        except kind as error:
            return error
        cause = self.cluster.result(node.when_stopped())
        self.assertIsInstance(cause, kind)
        return cause

    def versions(self) -> set[int]:
        return {node.serving.membership.levels.application for node in self.cluster.nodes.values()}
