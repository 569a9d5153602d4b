"""A simulated process that runs a class."""

from __future__ import annotations

from random import Random
from typing import Any

from twisted.internet.defer import Deferred

from ...._seam import Host, Process
from ....storage import IStateMachine
from ._ledger import ClassLedger
from ._replica import ClassReplica
from ._threads import Threads, Traps


class ClassProcess(Process):
    """Runs the methods in simulated threads, and checks the handovers between releases."""

    replica: ClassReplica

    def __init__(self, host: Host, *, traps: Traps, **parts: Any) -> None:
        self._traps = traps
        super().__init__(host, **parts)

    def _make_replica(self, machine: IStateMachine) -> ClassReplica:
        assert isinstance(self._ledger, ClassLedger)
        host = self.host
        random = Random(f"{self._context.plan.seed} threads {host.node_id} {host.starts}")
        self.threads = Threads(self._context, self._traps, self.clock, random, host.wall_clock)
        self._make_worker = self.threads.make_worker

        substitutes = self._scenario.substitutes
        return ClassReplica(
            machine, self.version, self._ledger, self.threads, substitutes, self._applied, self._timers_hidden
        )

    def read(self, read: Any, timeout: float | None, forward: bool | None, *, stale: bool = False) -> Deferred[Any]:
        """See :meth:`ClassReplica.read`."""
        return self.replica.read(read, timeout, forward, stale)

    def _enter_cluster(self) -> None:
        self.replica.on_handover(self._hands_over)
        super()._enter_cluster()

    def _hands_over(self, target: int, applied: int) -> None:
        """Check that the target has caught up. No command runs until it has."""
        self._context.count("handover to a release")
        most = max(each.most_applied for each in self._hosts.values() if target in (each.node_id, each.configured_id))
        if most < applied - self._context.config.replication_lag_threshold:
            text = (
                f"node {self.host.node_id} hands over to node {target}, which has applied {most} of {applied} entries"
            )
            raise self._checker.violated("liveness", text)


def of_class(process: Process) -> ClassProcess:
    """Return a process of a run of a class, with its exact type."""
    assert isinstance(process, ClassProcess)
    return process
