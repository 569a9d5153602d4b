"""Clusters of real nodes on a simulated network and a manual clock."""

from __future__ import annotations

from collections.abc import AsyncIterator, Callable, Iterable, Iterator
from random import Random
from typing import Any, ClassVar, TypeVar

from twisted.internet.defer import Deferred, DeferredList
from twisted.internet.task import Clock
from twisted.logger import formatEvent, globalLogPublisher
from twisted.python.failure import Failure
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from zlayer_consensus import ConsensusConfig
from zlayer_consensus._encoding import cbor
from zlayer_consensus._encoding.raft_types import declare_raft_types
from zlayer_consensus.errors import ConsensusError, DomainError
from zlayer_consensus.network import Envelope
from zlayer_consensus.node import Application, ConsensusNode, InitialMember
from zlayer_consensus.node._parts import Parts
from zlayer_consensus.storage import (
    ApplyContext,
    FileLogStore,
    FileStateMachine,
    InlineExecutor,
    IStateMachine,
    MemLogStore,
    MemStateMachine,
)
from zlayer_consensus.testing import MemoryNetwork, SimulatedFileSystem
from zlayer_consensus.testing._node_internals import SimulatedNode

T = TypeVar("T")
START_OF_TIME = 1_700_000_000.0


def apply(state: dict[str, Any], command: Any, context: ApplyContext) -> Any:
    """Execute a test command.

    ``["set", key, value]`` returns the old value, and ``["add", key, n]`` the sum. ``["fail", reason]`` raises a domain
    error, and ``["raise", text]`` simulates a bug. ``["time"]`` returns the entry's index, time and elapsed time.
    """
    match command:
        case ["set", key, value]:
            old = state.get(key)
            state[key] = value
            return old
        case ["add", key, amount]:
            state[key] = state.get(key, 0) + amount
            return state[key]
        case ["time"]:
            return [context.index, context.time_ms, context.elapsed_ms]
        case ["fail", reason]:
            raise DomainError(reason, "as asked for", {"key": 1})
        case ["raise", text]:
            raise RuntimeError(text)
    raise DomainError("unknown", f"{command!r}")


@implementer(IStateMachine)
class ChunkedMachine:
    """The test application as a state machine class, whose snapshot has one chunk for each key."""

    def __init__(self) -> None:
        self.state: dict[str, Any] = {}
        self.closed = 0

    def apply(self, command: Any, context: ApplyContext) -> Any:
        return apply(self.state, command, context)

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        return self._chunks(sorted(self.state.items()))

    def _chunks(self, items: list[tuple[str, Any]]) -> Iterator[bytes]:
        try:
            for item in items:
                yield cbor.dumps(list(item))
        finally:
            self.closed += 1

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        self.state = dict([cbor.loads(chunk) async for chunk in chunks])


def problems_of(node: ConsensusNode, kind: str) -> dict[str, str]:
    """Return the texts of a node's problems of one kind, by their subjects."""
    return {each.subject: each.text for each in node.metrics().problems if each.kind == kind}


def failing_tasks(node: ConsensusNode) -> dict[str, str]:
    """Return why each failing background task of a node fails, by its name."""
    return {
        name: text.removeprefix(f"fails at {name}: ") for name, text in problems_of(node, "background_failed").items()
    }


def log_lines(test: SynchronousTestCase) -> list[str]:
    """Return a list that collects the package's log messages, each prefixed with its level."""
    lines: list[str] = []

    def record(event: Any) -> None:
        if str(event.get("log_namespace")).startswith("zlayer_consensus"):
            lines.append(event["log_level"].name + " " + formatEvent(event))

    observer: Any = record
    globalLogPublisher.addObserver(observer)
    test.addCleanup(globalLogPublisher.removeObserver, observer)
    return lines


def propose_all(node: ConsensusNode[Any, Any, Any], commands: Iterable[Any], **options: Any) -> Deferred[list[Any]]:
    """Propose commands in one turn; fires with the result or the error of each."""
    calls = DeferredList([node.propose(each, **options) for each in commands], consumeErrors=True)
    return calls.addCallback(lambda outcomes: [value if ok else value.value for ok, value in outcomes])


class NodeCluster:
    """Nodes with in-memory stores that share a simulated network and a manual clock."""

    def __init__(self, test: SynchronousTestCase, seed: int = 1, **settings: Any) -> None:
        self.test = test
        self.clock = Clock()
        self.random = Random(seed)
        self.wall_error = 0.0
        """How many seconds the nodes' wall clocks are ahead of the true time."""
        self.network = MemoryNetwork(self.clock, self.random)
        self.network.default.delay = (0.001, 0.003)
        self.step = 0.005
        """How many seconds :meth:`until` advances the clock in each step."""
        # The loop probe measures nothing useful on a manual clock, and its timer slows the tests down.
        self.settings = {"_loop_probe_interval_ms": 0, **settings}
        self.nodes: dict[int, ConsensusNode] = {}
        self.dead: list[ConsensusNode] = []
        self.logs: dict[int, Any] = {}
        self.names: dict[int, str] = {}
        self.addresses: dict[int, str] = {}
        self.client_addresses: dict[int, str] = {}
        self.client_port = 8000
        self.make_machine: Callable[[], Any] = lambda: MemStateMachine({}, apply)
        self.make_log: Callable[..., Any] = MemLogStore
        self.types = declare_raft_types()
        self.application: Any = None
        """If set, it replaces the following attributes and ``types``."""
        self.application_name = "app"
        self.version = 1
        self.command_version: Callable[[Any], int] | None = None
        self.node_options: dict[str, Any] = {}
        """Further arguments for nodes that are created from now on."""
        test.addCleanup(self.close)

    def address(self, node_id: int) -> str:
        """Return a node's peer address, which ``addresses`` can override."""
        return self.addresses.get(node_id, f"node{node_id}:7000")

    def client_address(self, node_id: int) -> str:
        """Return a node's client address, which ``client_addresses`` can override."""
        return self.client_addresses.get(node_id, f"client{node_id}:{self.client_port}")

    def member(self, node_id: int) -> InitialMember:
        return InitialMember(node_id, self.address(node_id), self.client_address(node_id), self.names.get(node_id, ""))

    def check_command(self, node_id: int, command: Any) -> None:
        """Accept every command; a test may replace this."""

    def make(self, node_id: int, log: Any = None, machine: Any = None, **settings: Any) -> ConsensusNode:
        """Create and start a node. A node that ran before reopens its log, unless ``log`` is given."""
        if log is None and node_id in self.logs:
            log = self.logs[node_id].reopened()
        log = self.logs[node_id] = log or self.make_log(node_id, random_bytes=self.random.randbytes)
        store = machine or self.make_machine()
        application = self.application or Application(
            lambda: store.machine,
            name=self.application_name,
            types=self.types,
            version=self.version,
            command_version=self.command_version,
            check_command=lambda _state, command, _quota: self.check_command(node_id, command),
        )
        node = SimulatedNode(
            node_id=node_id,
            peer_address=self.address(node_id),
            client_address=self.client_address(node_id),
            name=self.names.get(node_id),
            config=ConsensusConfig(**{**self.settings, **settings}),
            log_store=log,
            state_machine=store,
            network=self.network.endpoint(self.address(node_id)),
            clock=self.clock,
            application=application,
            wall_clock=lambda: START_OF_TIME + self.clock.seconds() + self.wall_error,
            random=self.random,
            **self.node_options,
        )
        self.nodes[node_id] = node
        self.network.attach(self.address(node_id), node)
        self.result(node.start())
        return node

    def bootstrap(self, *ids: int) -> ConsensusNode:
        """Start and bootstrap nodes with these ids; return their leader."""
        members = [self.member(node_id) for node_id in ids]
        for node_id in ids:
            self.make(node_id)
        starts = [self.nodes[node_id].bootstrap(members) for node_id in ids]
        for start in starts:
            self.result(start)
        return self.leader()

    def emptied(self, node_id: int) -> MemLogStore:
        """Return an empty log with a member's identity, for its next start."""
        old, new = self.logs[node_id], MemLogStore(node_id)
        new.identity, new.run_id = old.identity, old.run_id.next(self.random.randbytes(8))
        return new

    def crash(self, node_id: int) -> None:
        """Disconnect a node permanently, so that to the others its process seems to have died."""
        self.network.detach(self.address(node_id))
        _ = self.network.endpoint(self.address(node_id)).stop()
        self.dead.append(self.nodes.pop(node_id))

    def isolate(self, node: ConsensusNode) -> None:
        """Partition a running node from all others."""
        others = [self.address(node_id) for node_id in self.nodes if node_id != node.node_id]
        self.network.partition([self.address(node.node_id)], others)

    def stop(self, node_id: int) -> None:
        """Shut a node down gracefully."""
        self.result(self.nodes.pop(node_id).shutdown())

    def run(self, seconds: float, step: float = 0.01) -> None:
        """Advance the clock."""
        self.clock.pump([step] * round(seconds / step))

    def until(self, condition: Callable[[], bool], seconds: float = 30.0) -> None:
        """Advance the clock until ``condition`` holds."""
        for _ in range(round(seconds / self.step)):
            if condition():
                return
            self.clock.advance(self.step)
        self.test.fail(f"not within {seconds} s: {condition}")

    def outcome(self, waiting: Deferred[T], seconds: float = 30.0) -> T | Failure:
        """Advance the clock until a Deferred fires; return its result or failure."""
        results: list[Any] = []
        _ = waiting.addBoth(results.append)
        self.until(lambda: bool(results), seconds)
        found: T | Failure = results[0]
        return found

    def result(self, waiting: Deferred[T], seconds: float = 30.0) -> T:
        """Advance the clock until a Deferred fires; return its result."""
        found = self.outcome(waiting, seconds)
        if isinstance(found, Failure):
            found.raiseException()
        return found

    def error(self, waiting: Deferred[Any], kind: type[Exception] = ConsensusError, seconds: float = 30.0) -> Any:
        """Advance the clock until a Deferred fails; return the error, which must be of this kind."""
        found = self.outcome(waiting, seconds)
        if not isinstance(found, Failure):
            self.test.fail(f"{found!r} instead of {kind.__name__}")
        self.test.assertIsInstance(found.value, kind, found.getTraceback())
        return found.value

    def leader(self, among: Iterable[int] | None = None) -> ConsensusNode:
        """Advance the clock until one node leads and its term's first entry is committed."""
        ids = list(self.nodes if among is None else among)

        def leaders() -> list[ConsensusNode]:
            nodes = [self.nodes[node_id] for node_id in ids if node_id in self.nodes]
            if not any(node.is_leader for node in nodes):
                return []  # metrics are expensive, and this is called very often
            seen = [(node, node.metrics()) for node in nodes]
            newest = max(metrics.term for _, metrics in seen)
            return [node for node, metrics in seen if metrics.leads and not metrics.stopped and metrics.term == newest]

        self.until(lambda: bool(leaders()))
        return leaders()[0]

    def followers(self) -> list[ConsensusNode]:
        return [node for node in self.nodes.values() if not node.is_leader]

    def settle(self) -> None:
        """Advance the clock until every node has applied the same log."""

        def settled() -> bool:
            seen = [node.metrics() for node in self.nodes.values()]
            return len({(m.last_applied, m.last) for m in seen}) == 1 and all(
                m.last_applied == m.last.index for m in seen
            )

        self.until(settled)

    def states(self) -> list[Any]:
        return [node.machine.state for node in self.nodes.values()]

    def close(self) -> None:
        for node in [*self.nodes.values(), *self.dead]:
            self.outcome(node.shutdown())
        self.run(10.0, step=0.1)  # deliver the messages in flight
        self.test.assertEqual(self.clock.getDelayedCalls(), [], "a stopped node left a timer behind")


class DiskCluster(NodeCluster):
    """Nodes whose logs and snapshots are files, each on a simulated disk of its own.

    :ivar disks: the disk of each node, by node id.
    :ivar log_settings: the settings for log stores that are created from now on.
    """

    def __init__(
        self,
        test: SynchronousTestCase,
        seed: int = 1,
        *,
        application: Callable[[], tuple[Any, ...]] = lambda: ({}, apply),
        store_settings: dict[str, Any] | None = None,
        **settings: Any,
    ) -> None:
        super().__init__(test, seed, **settings)
        self.disks: dict[int, SimulatedFileSystem] = {}
        self.log_settings: dict[str, Any] = {"segment_bytes": 16 << 10, "reserve_bytes": 64 << 10}
        self._application = application
        self._store_settings = store_settings or {}

    def make(self, node_id: int, log: Any = None, machine: Any = None, **settings: Any) -> ConsensusNode:
        """Create and start a node, on its disk unless other stores are given."""
        self.disks.setdefault(node_id, SimulatedFileSystem())
        return super().make(node_id, log or self.log_store(node_id), machine or self.state_machine(node_id), **settings)

    def log_store(self, node_id: int) -> FileLogStore:
        return FileLogStore(
            "/data",
            node_id,
            executor=InlineExecutor(),
            file_system=self.disks[node_id],
            random_bytes=self.random.randbytes,
            **{"reactor": self.clock, **self.log_settings},
        )

    def state_machine(self, node_id: int) -> FileStateMachine:
        disk = self.disks[node_id]
        return FileStateMachine(
            "/data", *self._application(), executor=InlineExecutor(), file_system=disk, **self._store_settings
        )

    def power_failure(self, *ids: int, keep: Any = "none") -> None:
        """Simulate a simultaneous power failure of these nodes.

        :param keep: which of the unsynced writes their disks keep.
        """
        for node_id in ids:
            self.crash(node_id)
            self.disks[node_id] = self.disks[node_id].crash(keep)


class NodeTestCase(SynchronousTestCase):
    """A test case with a running cluster, of three nodes by default."""

    ids: tuple[int, ...] = (1, 2, 3)
    settings: ClassVar[dict[str, Any]] = {}

    def setUp(self) -> None:
        self.cluster = NodeCluster(self, **self.settings)
        self.leader = self.cluster.bootstrap(*self.ids)

    @property
    def follower(self) -> ConsensusNode:
        return self.cluster.followers()[0]


def parts(node: ConsensusNode) -> Parts:
    """Return a node's internal components."""
    assert node._runtime.parts is not None
    return node._runtime.parts


def envelope_from(sender: ConsensusNode, target: ConsensusNode) -> Envelope:
    """Return the envelope of the messages from one node to another."""
    return parts(sender).peers.envelope(parts(sender).core.membership.members[target.node_id])
