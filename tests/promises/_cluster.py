"""Real nodes and clients with the default settings, on simulated disks, connections and threads."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Iterator
from random import Random
from typing import Any, ClassVar, Final, Protocol

from twisted.internet.defer import Deferred, DeferredLock, fail, succeed
from twisted.internet.error import ConnectionRefusedError
from twisted.internet.interfaces import IProtocol, IStreamClientEndpoint
from twisted.internet.task import deferLater
from twisted.logger import LogEvent, LogLevel, formatEvent
from twisted.web.client import URI, Agent, HTTPConnectionPool
from twisted.web.iweb import IAgentEndpointFactory
from zope.interface import implementer

import zlayer_consensus as zc
from tests.kits.simulated_nodes.node_cluster import START_OF_TIME
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.node import InitialMember
from zlayer_consensus.status import Status
from zlayer_consensus.storage import FileLogStore, FileStateMachine, InlineExecutor
from zlayer_consensus.testing import MemoryNetwork, SimulatedFileSystem
from zlayer_consensus.testing._connections import Medium
from zlayer_consensus.testing._node_internals import NodeInternals, SimulatedNode
from zlayer_consensus.testing._sites import CLIENT, Endpoint, HttpSocket, client_site
from zlayer_consensus.testing.simulation._base._time import ProcessClock, Timeline

from ._bank import Deposit, Release
from ._history import History, Period, Run, Violation

POLL_SECONDS: Final = 0.5
_CONFIG: Final = zc.ConsensusConfig(_loop_probe_interval_ms=0)  # it measures nothing in simulated time
_SEGMENT_BYTES: Final = 256 << 10
"""Small, because a simulated disk keeps reserved space in memory."""


class Setup(Protocol):
    """The workload and its members."""

    @property
    def voters(self) -> int: ...

    @property
    def learners(self) -> int: ...

    @property
    def delay(self) -> float:
        """The seconds that a message takes at most. It takes at least a quarter of that."""

    def make_cluster(self, seed: int) -> Cluster: ...


def _member(node_id: int) -> InitialMember:
    return InitialMember(node_id, f"node{node_id}:7000", f"node{node_id}:8000")


class Process:
    """One run of a member. Its program makes calls from when the node is first ready until it is told to stop."""

    def __init__(self, cluster: Cluster, node_id: int, release: Release, disk: SimulatedFileSystem) -> None:
        self.release, self.disk = release, disk
        self.clock = clock = ProcessClock(cluster.timeline, node_id=node_id)
        self.was_ready = self.is_stopping = self.is_slow = False
        application, member, random = cluster.application(release), _member(node_id), cluster.random
        machine = cluster.make_machine(application, clock)
        files: dict[str, Any] = {"executor": InlineExecutor(), "file_system": disk}
        sizes: dict[str, Any] = {"segment_bytes": _SEGMENT_BYTES, "reserve_bytes": _SEGMENT_BYTES}
        self.node = SimulatedNode(
            application=application,
            node_id=node_id,
            peer_address=member.peer_address,
            client_address=member.client_address,
            config=_CONFIG,
            log_store=FileLogStore("/data", node_id, reactor=clock, random_bytes=random.randbytes, **files, **sizes),
            state_machine=FileStateMachine("/data", machine, reserve=False, **files),
            network=cluster.network.endpoint(member.peer_address, clock, clock.enter),
            clock=clock,
            wall_clock=lambda: START_OF_TIME + cluster.now,
            random=random,
            **cluster.node_options(clock),
        )
        self.site = client_site(self.node, application, _CONFIG, clock)
        self.connections = Medium(
            cluster.clock,
            occupy=lambda *_: 0.0,
            delay=lambda *_: 0.001,
            carries=lambda *_: True,
            travel=lambda _source, _target, call: cluster.clock.callLater(0.001, call),
            sent=lambda _: None,
        )


@implementer(IAgentEndpointFactory)
class Cluster(ABC):
    """Starts and stops members, connects clients to them, and writes what it sees of them into the history.

    A workload is a subclass.

    :ivar processes: the latest of each member.
    :ivar statuses: of the members that have responded to the last poll.
    :ivar outage: held while a member is down or paused, so that only one is.
    :ivar deployed: the releases that all members have had, the present one last.
    """

    BACKGROUND: ClassVar[tuple[type, ...]]
    """The activities that go on until all others of their episode have ended."""

    def __init__(self, setup: Setup, seed: int, history: History) -> None:
        self.setup, self.random, self.history = setup, Random(seed), history
        self.timeline = Timeline()
        self.clock = ProcessClock(self.timeline)
        self.network = MemoryNetwork(self.clock, self.random, streams=True)
        self.network.default.delay = setup.delay / 4, setup.delay
        self.voters = list(range(1, setup.voters + 1))
        self.learners = list(range(setup.voters + 1, setup.voters + setup.learners + 1))
        self.processes: dict[int, Process] = {}
        self._killed: list[Process] = []
        """They are kept, or the garbage collector would run the ``finally`` blocks of their coroutines."""
        self.statuses: dict[int, Status] = {}
        self.outage = DeferredLock()
        self.deployed = [Release()]
        self.newest = Release()
        self.leader_id = 1

    @property
    def now(self) -> float:
        return self.timeline.now

    def sleep(self, seconds: float) -> Deferred[None]:
        return deferLater(self.clock, seconds)

    def note(self, text: str) -> None:
        self.history.events.append((self.now, text))

    def violated(self, promise: int, kind: str, text: str) -> None:
        self.history.violations.append(Violation(promise, kind, self.now, text))

    async def until(self, condition: Callable[[], object], seconds: float) -> bool:
        """Wait for a condition, at least until the next poll; return whether it has held in time."""
        end = self.now + seconds
        while self.now < end:
            await self.sleep(POLL_SECONDS)
            if condition():
                return True
        return False

    def is_running(self, process: Process) -> bool:
        return not process.clock.dead and (process.is_slow or process.clock.paused_until <= self.now)

    # The workload

    @abstractmethod
    def application(self, release: Release) -> zc.Application[Any, Any, Any]:
        """Return the application of a release. Clients keep that of the first one."""

    def make_machine(self, application: zc.Application[Any, Any, Any], clock: ProcessClock) -> Any:
        return application.make_machine()

    def node_options(self, clock: ProcessClock) -> dict[str, Any]:
        """Return further arguments for a ``SimulatedNode``."""
        return {}

    @abstractmethod
    def make_call(self, method: str, id: int, account: int, seconds: float, *extra: Any) -> Any:
        """Return a command or a query whose result is the balance of the account."""

    @abstractmethod
    def make_batch(self, deposits: list[Deposit]) -> Any:
        """Return the command for a ``Batcher``."""

    @abstractmethod
    def make_statement(self, account: int) -> Any:
        """Return the query for the balance of an account, and the ids of its payments in their order."""

    @abstractmethod
    def as_json(self, call: Any) -> object:
        """Return a call as a client in JSON sends it."""

    @abstractmethod
    def cost_of(self, method: str, seconds: float) -> float:
        """Return for how many seconds a call keeps a member from running others."""

    @abstractmethod
    def runs_commands(self, status: Status) -> bool:
        """Return whether a member is a leader that has taken over."""

    @abstractmethod
    def follow(self, process: Process, status: Status) -> set[str]:
        """Take note of a member's status, and return the kinds of problems that it has good reason to show."""

    @abstractmethod
    def check(self) -> Iterator[Violation]:
        """Yield every violation in the history."""

    # Members

    async def bootstrap(self) -> None:
        self._poll()
        for node_id in self.voters + self.learners:
            await self.start(node_id, Release())
        members = [_member(each) for each in self.voters]
        for starting in [self.processes[each].node.bootstrap(members) for each in self.voters]:
            await starting
        await self.processes[1].node.wait.ready()
        for each in self.learners:
            await self.processes[1].node.add_member(each, _member(each).peer_address, role="learner")
        await self.sleep(5)

    async def start(self, node_id: int, release: Release) -> None:
        disk = self.processes[node_id].disk if node_id in self.processes else SimulatedFileSystem()
        process = Process(self, node_id, release, disk)
        node = process.node

        def stopped(cause: BaseException | None) -> None:
            if not process.clock.dead and (cause or not process.is_stopping):
                self.violated(1, "a member stops", f"node {node_id}: {cause}")

        def role_changed(role: str) -> None:
            if role == "leader":
                self.leader_id = node_id
                self.history.replacements.append(Period(self.now - POLL_SECONDS, self.now))

        _ = node.when_stopped().addCallback(stopped)
        node.on_role_change(role_changed)
        self.processes[node_id] = process
        self.history.start_times.setdefault(node_id, []).append(self.now)
        if node_id in self.voters:
            self.history.starts.append((self.now, node_id, release))
        self.network.attach(node.peer_address, node, process.clock.enter)
        await node.start()

    async def stop(self, node_id: int) -> None:
        """Stop a member in order, as its service does."""
        process = self.processes[node_id]
        process.is_stopping = True
        await process.node.shutdown()
        await self.sleep(0.01)  # for the last responses to clients
        self.kill(node_id)

    def kill(self, node_id: int, *, silent: bool = False) -> None:
        """End a process. If ``silent``, the other members notice that only by their timeouts."""
        process = self.processes[node_id]
        process.is_stopping = process.clock.dead = True
        self._killed.append(process)
        process.disk = process.disk.crash()
        self.statuses.pop(node_id, None)
        self.network.kill(process.node.peer_address, silent=silent)
        for each in list(process.connections.sockets):
            each.reset()
        NodeInternals(process.node).abort()

    # Clients

    def client(self, member: int = 0) -> ApplicationClient[Any, Any]:
        """Return a client of all members, or of only one."""
        pool = HTTPConnectionPool(self.clock)
        pool.retryAutomatically = False
        members = [member] if member else self.random.sample(self.voters, len(self.voters))
        addresses = [_member(each).client_address for each in members]
        agent, application = Agent.usingEndpointFactory(self.clock, self, pool), self.application(Release())
        return ApplicationClient(self.clock, application, addresses, discover=not member, clock=self.clock, agent=agent)

    def endpointForURI(self, uri: URI) -> IStreamClientEndpoint:
        return Endpoint(lambda factory: self._connect(self.processes[int(uri.host.removeprefix(b"node"))], factory))

    def _connect(self, process: Process, factory: Any) -> Deferred[IProtocol]:
        if process.is_stopping:
            return fail(ConnectionRefusedError())
        client = HttpSocket(process.connections, "client", self.clock.enter, is_server=False)
        server = HttpSocket(process.connections, "node", process.clock.enter, is_server=True)
        client.peer, server.peer, factory.noisy = server, client, False
        server.switch_to(process.site.buildProtocol(CLIENT))
        client.switch_to(factory.buildProtocol(CLIENT))
        return succeed(client.protocol)

    # Observations

    def method_started(self, release: Release, method: str, id: int) -> None:
        at = self.timeline.node_id
        self.history.runs.append(Run(self.now, at, at == self.leader_id, release, method, id))

    def logged(self, event: LogEvent) -> None:
        """Note a line of a log. A bug of the application is logged as text, so a ``Failure`` is the toolkit's own."""
        if "log_failure" in event:
            self.violated(1, "a traceback is logged", f"{formatEvent(event)}\n{event['log_failure'].getTraceback()}")
        elif event["log_level"] is not LogLevel.debug:
            self.note(formatEvent(event).partition("\n")[0])

    def _poll(self) -> None:
        self.clock.callLater(POLL_SECONDS, self._poll)
        history, has_leader, problems = self.history, False, set[str]()
        self.statuses = {at: each.node.metrics() for at, each in self.processes.items() if self.is_running(each)}
        for at, status in self.statuses.items():
            process = self.processes[at]
            process.was_ready |= status.ready
            has_leader |= self.runs_commands(status) and not process.is_stopping
            expected = self.follow(process, status)
            problems |= {each.kind for each in status.problems} - expected
        if not has_leader:
            history.replacements.append(Period(self.now - POLL_SECONDS, self.now + POLL_SECONDS))
        history.problems.append((self.now, problems))
