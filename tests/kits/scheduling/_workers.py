"""Runs the example's workers beside the ordinary clients."""

from __future__ import annotations

import math
from collections.abc import Callable
from functools import partial
from random import Random
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from tests.kits.examples import example
from tests.kits.simulated_nodes.client_links import Link, Sites
from zlayer_consensus import ApplyContext, Calls, Lease, RenewLease
from zlayer_consensus.errors import NodeStopped
from zlayer_consensus.testing.simulation._base._context import Context
from zlayer_consensus.testing.simulation._base._time import ProcessClock
from zlayer_consensus.testing.simulation._checks._checker import Checker
from zlayer_consensus.testing.simulation._checks._ledger import Ledger
from zlayer_consensus.testing.simulation._machines._cluster import SimulatedCluster
from zlayer_consensus.testing.simulation._machines._host import Process
from zlayer_consensus.testing.simulation._machines._working_time import WorkingTime
from zlayer_consensus.testing.simulation._plans._for_programs import DRIFT

from ._calls import LocalCalls, RemoteCalls
from ._claims import Claims, Execution

scheduler = example("scheduler")
_TYPES: Final = scheduler.application.types


class Workers:
    """A worker in each node, and some remote ones. The simulator runs them as its ``FurtherClients``."""

    def __init__(
        self, context: Context, cluster: SimulatedCluster, ledger: Ledger, checker: Checker, working: WorkingTime
    ) -> None:
        self._context = context
        self._cluster = cluster
        self._ledger = ledger
        self._checker = checker
        self._random = Random(f"{context.plan.seed} workers")
        self._unit = context.config.election_timeout_min
        self._sites = Sites(context, cluster, scheduler.application)
        self._claims = Claims(context, checker)
        self._started = 0
        self._in_nodes: dict[Process, Deferred[Any]] = {}
        self._remote: dict[ProcessClock, Deferred[Any]] = {}
        self._retired: dict[ProcessClock, Deferred[Any]] = {}
        """The remote workers that were killed or cancelled."""
        ledger.on_entry = self._applied
        working.registrations = math.inf  # neither nodes nor clients tell

    def start(self) -> None:
        """Start the workers. They stop with the convergence phase."""
        for _ in range(3):
            self._add_remote_worker()
        self._every(0.3, self._add_workers_to_nodes)
        self._every(3, self._harm_remote_worker)
        self._every(0.05, self._claims.check)

    def _every(self, timeouts: float, call: Callable[[], object]) -> None:
        def tick() -> None:
            call()
            self._every(timeouts, call)

        self._context.later(self._unit * timeouts * self._random.expovariate(1.0), tick)

    def _applied(self, raw: bytes | None, _context: ApplyContext, result: Any, machine: Any) -> None:
        self._claims.applied(None if raw is None else _TYPES.decode_request(raw), result, machine.state)

    def _announce(self, command: Any, is_remote: bool = False) -> bool:
        if self._context.is_converging:  # a late command would keep the cluster from converging
            return False
        has_no_session = is_remote and isinstance(command, RenewLease)
        self._ledger.proposed(_TYPES.encode_request(command), math.inf if has_no_session else 1)
        self._context.trace("worker", "asks", command)
        return True

    # Workers

    def _add_workers_to_nodes(self) -> None:
        def add(process: Process) -> None:
            if process not in self._in_nodes and not self._context.is_converging:
                self._in_nodes[process] = self._run_worker(LocalCalls(self._announce, process.node), process.clock)

        for host in self._cluster.hosts.values():
            process = host.process
            if process is not None and process.ready and process not in self._in_nodes:
                process.clock.enter(add, process)

    def _add_remote_worker(self) -> None:
        random = Random(self._random.getrandbits(64))
        rate = random.choice((1 - DRIFT, 1 - DRIFT, 1 + DRIFT))
        clock = ProcessClock(self._context.timeline, rate=rate, start=random.uniform(0.0, 1e6))
        addresses = self._sites.addresses()
        random.shuffle(addresses)
        agent = Link(self._context, self._sites, clock, random).agent()
        client = RemoteCalls(
            partial(self._announce, is_remote=True), clock, scheduler.application, addresses, agent=agent
        )

        def add() -> None:
            self._remote[clock] = self._run_worker(client, clock)

        clock.enter(add)

    def _run_worker(self, calls: Calls[Any, Any], clock: ProcessClock) -> Deferred[Any]:
        def ended(failure: Failure) -> None:
            node_has_stopped = isinstance(calls, LocalCalls) and failure.check(NodeStopped)
            if not (failure.check(CancelledError) or node_has_stopped or clock.dead):
                self._context.crashed(failure)

        self._started += 1
        ttl = self._unit * self._random.choice((2, 3, 5))
        working = scheduler.run_worker(calls, f"worker {self._started}", partial(self._run_job, clock), ttl)
        return working.addErrback(ended)

    async def _run_job(self, clock: ProcessClock, job: str, lease: Lease) -> int:
        if not lease.alive:  # the check that a process needs if it may be paused
            await Deferred()

        execution = Execution(job, lease, clock, self._context.timeline.now)
        self._claims.executions.append(execution)
        self._context.trace("job", "starts", job, lease.id)
        self._context.count("job started")
        self._claims.check()

        try:
            await deferLater(clock, lease.ttl * self._random.choice((0.1, 1, 3)) * self._random.random())
        except CancelledError:
            self._context.trace("job", "is cancelled", job)
            self._context.count("job cancelled")
            execution.is_stopping = True
            await deferLater(clock, lease.ttl * self._random.choice((0.01, 0.5)))
            self._claims.executions.remove(execution)
            raise
        self._claims.executions.remove(execution)
        return 0

    def _harm_remote_worker(self) -> None:
        """Pause a worker, or replace it. The faults of the plan do that to those in the nodes."""
        random = self._random
        clock = random.choice(list(self._remote))
        way = random.choices(("paused", "killed", "cancelled"), (2, 1, 2))[0]
        self._context.count(f"worker {way}")
        self._context.trace("worker", way)
        if way == "paused":
            until = self._context.timeline.now + 5 * self._unit * random.random()
            clock.pause(until, random.choice((0.0, self._unit / 50)))
            return

        working = self._remote.pop(clock)
        if way == "killed":
            clock.dead = True
        else:
            clock.enter(working.cancel)
        self._retired[clock] = working
        self._add_remote_worker()

    # The convergence phase

    def stop(self) -> None:
        """End the workers. None can release its lease."""
        for clock in [*self._remote, *self._retired]:
            clock.dead = True
        self._sites.disconnect()
        for process, working in self._in_nodes.items():
            process.clock.enter(working.cancel)

    def finish(self, await_timer: Callable[[], bool], members: set[int], limit: float) -> None:
        """Check that all leases end, which frees their jobs. The cluster must have converged.

        :param await_timer: waits for the next timer to fire; returns whether there was one.
        :raises Violation: if a lease stays.
        """
        self._claims.executions.clear()  # await_timer skips time at the leader alone
        while self._claims.state.leases:
            if not await_timer():
                raise self._checker.violated("liveness", f"{list(self._claims.state.leases)} do not end")
