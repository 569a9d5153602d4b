"""What classes add to the simulator.

- ``_ledger``, ``_replica``: the checks of a cluster's log and results, and the observer of one process.
"""

from __future__ import annotations

from ...._seam import Checker, Ledger, ProcessorReplica, ReplicaParts, SimulatorPlugin
from ....testing.simulation import Scenario
from ._ledger import ClassLedger
from ._replica import ClassReplica

__all__ = ["Classes"]


class Classes(SimulatorPlugin):
    """The plugin of replicated classes."""

    def make_ledger(self, scenario: Scenario, checker: Checker) -> Ledger | None:
        """Return a ledger that takes the calls from the log, because no member runs them when it applies an entry."""
        if scenario.is_class:
            return ClassLedger(scenario, checker)
        return None

    def make_replica(self, ledger: Ledger, parts: ReplicaParts) -> ProcessorReplica | None:
        """Return the observer of a class's machine."""
        if isinstance(ledger, ClassLedger):
            return ClassReplica(ledger, parts)
        return None
