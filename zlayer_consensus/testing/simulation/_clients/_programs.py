"""Runs a scenario's ``programs``: clients that see their results. They live, pause and die with the nodes."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from random import Random
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater

from ...._calls.application import Calls
from ....errors import CallFailed, ConsensusError, ConversionError, DomainError, UnknownCall
from ..._difference import short
from .._base._context import Context
from .._checks._ledger import Ledger, is_timeout
from .._machines._cluster import SimulatedCluster
from .._machines._host import Process
from .._machines._working_time import WorkingTime
from .._plans._scenario import Program, Scenario

_MISTAKES: Final = (CallFailed, ConversionError, DomainError, UnknownCall)
"""The errors of a call that no fault explains. A program has to catch those that it expects."""
_CALL_DELAY: Final = 0.03
"""The mean delay of a call, in election timeouts. Without one, a loop at a fast leader would stop the time."""
_LAST_TIMERS: Final = 30
"""How many timers fire at the end, at the most. They end the leases, and what else the programs have left behind."""


class Programs:
    """Runs each program in each node of the latest version. They are the run's ``FurtherClients``."""

    def __init__(
        self, context: Context, scenario: Scenario, cluster: SimulatedCluster, ledger: Ledger, working: WorkingTime
    ) -> None:
        self._context = context
        self._scenario = scenario
        self._cluster = cluster
        self._ledger = ledger
        self._unit = context.config.election_timeout_min
        self._running: dict[Process, Sequence[Deferred[None]]] = {}
        """Also those of dead processes: their ``finally`` blocks must not run before the end."""
        working.registrations = float("inf")  # the nodes register as many sessions as they need

    def start(self) -> None:
        """Start the programs in the nodes that have become ready, now and from time to time."""
        for host in self._cluster.hosts.values():
            process = host.process
            if process is not None and process.ready and process.version is self._scenario.new:
                process.clock.enter(self._start_in, process)
        self._context.later(self._unit / 3, self.start)

    def _start_in(self, process: Process) -> None:
        if process not in self._running and not self._context.is_converging:
            self._running[process] = [
                Deferred.fromCoroutine(self._repeat(program, process, number)).addErrback(self._context.crashed)
                for number, program in enumerate(self._scenario.programs)
            ]

    async def _repeat(self, program: Program, process: Process, number: int) -> None:
        """Start a program again whenever it has returned, or a fault has ended it."""
        context = self._context
        host = process.host
        random = Random(f"{context.plan.seed} program {number} at {host.node_id} {host.starts}")
        calls = _NodeCalls(context, process, self._ledger, Random(random.getrandbits(64)))
        while not context.is_converging:
            try:
                await deferLater(process.clock, self._unit * random.random())
                await program(calls, random)
                context.count("program returned")
            except Exception as error:
                if not (_is_from_fault(error) or self._context.is_converging):
                    raise
                context.count("program interrupted")

    def stop(self) -> None:
        """Cancel the programs. Their further calls never end, so none can release a lease."""
        for process, programs in self._running.items():
            for each in programs:
                process.clock.enter(each.cancel)

    def finish(self, await_timer: Callable[[], bool], members: set[int], limit: float) -> None:
        """See ``FurtherClients``."""
        for _ in range(_LAST_TIMERS):
            if not await_timer():
                break


def _is_from_fault(error: Exception) -> bool:
    return is_timeout(error) or (isinstance(error, ConsensusError) and not isinstance(error, _MISTAKES))


class _NodeCalls(Calls[Any, Any]):
    """The calls of the node in a program's own process. The ledger has to know each command before it is applied."""

    def __init__(self, context: Context, process: Process, ledger: Ledger, random: Random) -> None:
        self.clock = process.node.clock
        self._context = context
        self._process = process
        self._ledger = ledger
        self._random = random

    def _call(self, name: str, /, *args: Any, **kwargs: Any) -> Deferred[Any]:
        delay = self._context.config.election_timeout_min * self._random.expovariate(1 / _CALL_DELAY)
        return deferLater(self.clock, delay, self._send, name, *args, **kwargs)

    def _send(self, name: str, /, *args: Any, **kwargs: Any) -> Any:
        if self._context.is_converging:  # a late command would keep the cluster from converging
            return Deferred()
        if name == "propose":
            self._ledger.proposed(self._process.version.types.encode_request(*args))
            self._context.trace("program", "at", self._process.host.node_id, "proposes", short(*args))
        return getattr(self._process.node, name)(*args, **kwargs)
