"""Carries the requests of clients to the nodes' services, with delays and lost replies."""

from __future__ import annotations

from collections.abc import Callable
from random import Random
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure

from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus.contrib.kv import TYPES, Command, Grant, KeepAlive, KeyValueService, LeaseResult, Result, encode
from zlayer_consensus.errors import ConsensusError, DomainError, NotLeader, OutcomeUnknown
from zlayer_consensus.node import Applied
from zlayer_consensus.testing.simulation._base._context import Context
from zlayer_consensus.testing.simulation._base._time import ProcessClock
from zlayer_consensus.testing.simulation._checks._ledger import Ledger
from zlayer_consensus.testing.simulation._machines._cluster import SimulatedCluster
from zlayer_consensus.testing.simulation._machines._host import Host, Process
from zlayer_consensus.testing.simulation._machines._working_time import WorkingTime

from ._reference import Reference

_T = TypeVar("_T")


class Gateway:
    """The services of all nodes, and the clocks of their clients.

    A lease is safe only if no node's clock is faster than its holder's. So the clients' clocks run at the highest rate
    that a node's can have, and they jump whenever the nodes may count time that is not simulated.
    """

    def __init__(self, context: Context, cluster: SimulatedCluster, ledger: Ledger, working: WorkingTime) -> None:
        self.context = context
        self.cluster = cluster
        self.ledger = ledger
        self.working = working
        changes_rate = any(fault.kind == "clock rate" for fault in context.plan.faults)
        self._rate = 1 + (context.knobs.drift or (0.05 if changes_rate else 0.0))
        self.clocks: list[ProcessClock] = []
        self.real_time = self.new_clock()
        self._services: dict[Process, KeyValueService] = {}
        working.on_skip = self._leap

    def new_clock(self, start: float = 0.0) -> ProcessClock:
        """Return the clock for the process of a new client."""
        self.clocks.append(ProcessClock(self.context.timeline, rate=self._rate, start=start))
        return self.clocks[-1]

    def _leap(self, seconds: float) -> None:
        for clock in self.clocks:
            if clock is self.real_time or not clock.dead:
                clock.leap(seconds * self._rate)

    def service(self, process: Process) -> KeyValueService:
        """Return the service of a node. Call this inside its process."""
        if process not in self._services:
            self._services[process] = KeyValueService(process.node)
        return self._services[process]


class Connection:
    """The connection of one client. It stays with a node until a request fails.

    :param clock: the clock of the client's process.
    """

    def __init__(self, gateway: Gateway, reference: Reference, clock: ProcessClock, random: Random) -> None:
        self._gateway = gateway
        self._context = context = gateway.context
        self._reference = reference
        self.clock = clock
        self._random = random
        self._home: Host | None = None
        self._delay = context.config.election_timeout_min * random.choice((0.002, 0.02, 0.2))
        self._loss = random.choice((0.0, 0.02, 0.1))
        self._late = random.choice((0.0, 0.05, 0.15))
        """The share of messages that take up to several election timeouts."""
        self.timeout = context.config.election_timeout_min * random.choice((1.5, 4.0))
        """How many seconds the client waits for a reply."""

    def choose(self) -> Process | None:
        """Return the process to which the next request goes, or None if all are down."""
        if self._home is None or self._home.process is None or self._random.random() < 0.1:
            self._home = self._gateway.cluster.any_host(self._random, alive=True)
        return None if self._home is None else self._home.process

    def call(
        self, process: Process | None, request: Callable[[KeyValueService], Deferred[_T]], timeout: float
    ) -> Deferred[_T]:
        """Make a request at a node; fires with its reply.

        :raises OutcomeUnknown: if there is none within ``timeout`` seconds.
        """
        if process is None:
            return fail(NotLeader())
        reply: Deferred[_T] = Deferred()

        def serve() -> None:
            _ = request(self._gateway.service(process)).addBoth(respond)

        def respond(result: Any) -> None:
            if isinstance(result, Failure) and not result.check(ConsensusError):
                self._context.crashed(result)
            elif process.alive and self._random.random() >= self._loss:
                self.send(self.clock, lambda: None if reply.called else reply.callback(result))

        def too_late(_result: object, _seconds: float) -> _T:
            raise OutcomeUnknown("there was no reply")

        self.send(process.clock, serve)
        return reply.addTimeout(timeout, self.clock, too_late).addErrback(self._move_on)

    def send(self, clock: ProcessClock, call: Callable[[], object]) -> None:
        """Call a function in another process, after the delay of a message."""
        random, context = self._random, self._context
        delay = context.span(random) if random.random() < self._late else self._delay * random.random()
        context.timeline.later(delay, clock.enter, call)

    def _move_on(self, failure: Failure) -> Failure:
        if not failure.check(DomainError):
            leader = failure.value.leader_id if isinstance(failure.value, NotLeader) else None
            self._home = self._gateway.cluster.hosts.get(leader or 0)
        return failure

    def execute(self, command: Command, timeout: float, session: int = 0, sequence: int = 0) -> Deferred[Result]:
        """Send a command to a node, once. A grant must not be repeated in a session."""
        ledger, raw, name = self._gateway.ledger, TYPES.encode_request(encode(command)), type(command).__name__
        sent = self._gateway.real_time.seconds()

        def request(service: KeyValueService) -> Deferred[Result]:
            if self._context.is_converging:  # a late command would keep the cluster from converging
                return Deferred()
            ledger.proposed(raw)
            self._context.trace("store", "asks", self._context.timeline.node_id, command)
            applied = service.execute(ANYBODY, command, session=session, sequence=sequence)
            return applied.addCallbacks(succeeded, failed)

        def succeeded(applied: Applied[Result]) -> Result:
            result = applied.result
            self._context.count(f"store: {name}")
            self._context.trace("store", "ok", name, result)
            if isinstance(command, Grant | KeepAlive) and isinstance(result, LeaseResult) and result.ttl > 0:
                self._reference.renewed(result.lease, result.ttl, sent)
            return result

        def failed(failure: Failure) -> Failure:
            error = failure.value
            self._context.trace("store", "failed", name, getattr(error, "code", ""))
            if isinstance(error, ConsensusError) and not (error.may_have_happened or isinstance(error, DomainError)):
                ledger.refused(raw)
            return failure

        return self.call(self.choose(), request, timeout)

    def register_session(self) -> Deferred[int]:
        """Register a session."""
        process = self.choose()

        def request(_service: KeyValueService) -> Deferred[int]:
            assert process is not None
            self._gateway.working.registrations += 1
            return Deferred() if self._context.is_converging else process.node.register_session()

        return self.call(process, request, self.timeout)
