"""Runs the clients that use leases, watches and locks, beside the ordinary ones."""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from contextlib import suppress
from math import ceil
from random import Random
from typing import Any

from twisted.internet.defer import Deferred

from tests.kits.simulated_nodes.client_links import Sites
from zlayer_consensus.contrib.kv import (
    APPLICATION,
    MIN_TTL,
    TYPES,
    Command,
    Compact,
    Delete,
    Grant,
    KeepAlive,
    Put,
    Revoke,
    TimeToLive,
    Txn,
)
from zlayer_consensus.errors import ConsensusError
from zlayer_consensus.storage import ApplyContext
from zlayer_consensus.testing.simulation._base._context import Context
from zlayer_consensus.testing.simulation._base._time import ProcessClock
from zlayer_consensus.testing.simulation._checks._checker import Checker
from zlayer_consensus.testing.simulation._checks._ledger import Ledger
from zlayer_consensus.testing.simulation._machines._cluster import SimulatedCluster
from zlayer_consensus.testing.simulation._machines._working_time import WorkingTime

from ._client import SimulatedClient, write_and_read
from ._gateway import Connection, Gateway
from ._locks import Locks
from ._reference import Reference
from ._watches import NodeWatch, follow

_KEYS = [b"leased/%d" % number for number in range(4)]
_LEASES = 3
"""How many leases the direct commands try to have."""
_WATCHES = 4
"""How many watches are open at the nodes at a time."""


class Coordination:
    """The clients of the store's leases, watches and locks. The simulator runs them as its ``FurtherClients``.

    :param ledger: reports the committed commands.
    :param checker: records violations.
    :param working: reports time that is skipped instead of simulated.
    """

    def __init__(
        self, context: Context, cluster: SimulatedCluster, ledger: Ledger, checker: Checker, working: WorkingTime
    ) -> None:
        self._context = context
        self._cluster = cluster
        self._checker = checker
        self._random = Random(f"{context.plan.seed} coordination")
        self._unit = context.config.election_timeout_min
        self._gateway = gateway = Gateway(context, cluster, ledger, working)
        self._sites = Sites(context, cluster, APPLICATION)
        self._reference = Reference(checker, gateway.real_time.seconds)
        self._connection = Connection(gateway, self._reference, gateway.new_clock(), self._random)
        self._locks = Locks(context, self._reference, checker)
        self._contenders: list[ProcessClock] = []
        self._watches: list[NodeWatch] = []
        self._granted: list[int] = []
        self._session = 0
        self._sequences: dict[int, int] = {}
        """For each lease, the sequence number with which all its keepalives are sent."""
        ledger.on_entry = self._applied

    def start(self) -> None:
        """Start the clients. They stop with the convergence phase."""
        self._every(0.4, self._command)
        self._every(0.7, self._watch)
        self._every(2.5, self._harm_contender)
        for _ in range(self._random.randint(2, 3)):
            self._add_contender()
        client, clock, random = self._new_client()
        clock.enter(self._run, follow(self._context, self._reference, self._checker, client, random))
        client, clock, random = self._new_client()
        for key in (b"own/0", b"own/1", b"own/2"):
            clock.enter(self._run, write_and_read(self._context, self._reference, self._checker, client, key, random))

    def _every(self, timeouts: float, call: Callable[[], object]) -> None:
        def tick() -> None:
            call()
            self._every(timeouts, call)

        self._context.later(self._unit * timeouts * self._random.expovariate(1.0), tick)

    def _applied(self, raw: bytes | None, context: ApplyContext, result: Any, machine: Any) -> None:
        self._reference.applied(None if raw is None else TYPES.decode_request(raw), context, result, machine)

    def _run(self, work: Coroutine[Deferred[Any], Any, None]) -> None:
        _ = Deferred.fromCoroutine(work).addErrback(self._context.crashed)

    def _ttl(self) -> int:
        return max(MIN_TTL, ceil(self._unit * self._random.choice((1, 3, 6))))

    # Direct commands

    def _command(self) -> None:
        self._run(self._send(self._draw()))

    def _draw(self) -> Command:
        """Draw a command that moves keys between leases, renews or ends a lease, or compacts the history."""
        random, reference = self._random, self._reference
        alive = [lease for lease in self._granted if lease in reference.leases]
        if random.random() > len(alive) / _LEASES and (not alive or random.random() < 0.4):
            return Grant(self._ttl())
        lease = random.choice(alive if random.random() < 0.9 else self._granted)
        one, other = random.sample(_KEYS, 2)
        value = b"%d" % random.getrandbits(32)
        weights: dict[Command, float] = {
            KeepAlive(lease): 8,
            Put(one, value, lease): 4,
            Txn((), (Put(one, value, lease), Put(other, value, lease))): 3,
            Put(one, value): 1,
            Delete(one): 1,
            Delete(b"leased/", b"leased0"): 0.3,
            Revoke(lease): 1,
            TimeToLive(lease, keys=True): 0.5,
            Compact(max(1, reference.revision - random.randint(0, 4))): 1.5,
        }
        return random.choices(list(weights), list(weights.values()))[0]

    async def _send(self, command: Command) -> None:
        with suppress(ConsensusError):
            await self._execute(command)

    async def _execute(self, command: Command) -> None:
        session = sequence = 0
        # A session of these clients must not displace those of the others.
        if isinstance(command, KeepAlive) and self._context.config.max_sessions > 100:
            session = self._session = self._session or await self._connection.register_session()
            sequence = self._sequences.setdefault(command.lease, len(self._sequences) + 1)
        result: Any = await self._connection.execute(command, self._connection.timeout, session, sequence)
        if isinstance(command, Grant):
            self._granted.append(result.lease)

    # Programs that use the client library

    def _new_client(self) -> tuple[SimulatedClient, ProcessClock, Random]:
        random = Random(self._random.getrandbits(64))
        clock = self._gateway.new_clock(random.uniform(0.0, 1e6))
        return SimulatedClient(self._gateway, self._sites, self._reference, clock, random), clock, random

    def _add_contender(self) -> None:
        client, clock, random = self._new_client()
        self._contenders.append(clock)
        clock.enter(self._run, self._locks.contend(client, clock, self._ttl(), random))

    def _harm_contender(self) -> None:
        """Pause or kill a contender for the lock, or remove some from its queue."""
        random, clock = self._random, self._random.choice(self._contenders)
        way = random.choices(("paused", "killed", "removed"), (3, 1, 3))[0]
        self._context.count(f"lock: contender {way}")
        self._context.trace("contender", way)
        if way == "paused":
            until = self._context.timeline.now + 1.5 * self._ttl() * random.random()
            clock.pause(until, random.choice((0.0, self._unit / 50)))
        elif way == "killed":
            clock.dead = True
            self._contenders.remove(clock)
            self._add_contender()
        elif (command := self._locks.disturbance(random)) is not None:
            self._run(self._send(command))

    # Watches at the nodes

    def _watch(self) -> None:
        """Open a watch, or sometimes close one."""
        random = self._random
        self._watches = [watch for watch in self._watches if watch.is_open and watch.process.alive]
        if len(self._watches) >= _WATCHES:
            if random.random() < 0.2:
                watch = random.choice(self._watches)
                watch.process.clock.enter(watch.close)
        elif (host := self._cluster.any_host(random, alive=True)) is not None and (process := host.process) is not None:
            watch = NodeWatch(self._context, self._reference, self._checker, process, Random(random.getrandbits(64)))
            self._watches.append(watch)
            process.clock.enter(lambda: self._run(watch.run(self._gateway.service(process))))

    # The convergence phase

    def stop(self) -> None:
        """Kill the clients, which abandon their leases. The watches at the nodes stay open."""
        for clock in self._gateway.clocks:
            clock.dead = True
        self._sites.disconnect()

    def finish(self, await_timer: Callable[[], bool], members: set[int], limit: float) -> None:
        """Check that all leases end, and that the watches report all events. The cluster must have converged.

        :param await_timer: waits for the next timer to fire; returns whether there was one.
        :param members: the ids of the nodes that have converged.
        :param limit: the seconds in which the watches have to catch up.
        :raises Violation: if they do not.
        """
        timeline, reference = self._context.timeline, self._reference
        self._context.count("lease expired", len(reference.expired))
        while reference.leases:
            if not await_timer():
                raise self._checker.violated("liveness", f"the abandoned leases {list(reference.leases)} do not end")
        watches = [each for each in self._watches if each.process.alive and each.process.host.node_id in members]
        timeline.run(timeline.now + limit, lambda: not any(each.behind() for each in watches), self._unit / 4)
        for watch in watches:
            if cursor := watch.behind():
                raise cursor.violated(f"has not reported the events from revision {cursor.next} on in {limit:.3f} s")
        for watch in self._watches:
            watch.process.clock.enter(watch.close)
