"""What classes add to the simulator.

- ``_rules``: the plans, the calls and the upgrades of a scenario.
- ``_faults``, ``_convergence``: what happens in a run, and how it ends.
- ``_process``, ``_threads``: one process, and its threads.
- ``_ledger``, ``_replica``: the checks of a cluster's log and results, and the observer of one process.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random
from typing import Any

from ...._seam import FaultParts, Host, SimulatorPlugin
from ....testing.simulation import Scenario
from ._convergence import ClassConvergence
from ._faults import ClassFaults
from ._ledger import ClassLedger
from ._process import ClassProcess
from ._rules import ClassRules
from ._threads import Traps

__all__ = ["ClassRules", "Classes"]


class Classes(SimulatorPlugin):
    """The plugin of replicated classes."""

    ledger_type = ClassLedger
    convergence_type = ClassConvergence

    def __init__(self) -> None:
        self._traps = Traps()

    def is_for(self, scenario: Scenario) -> bool:
        """Return whether the application is a class."""
        return isinstance(scenario.rules, ClassRules)

    def make_process(self, host: Host, **parts: Any) -> ClassProcess:
        """Return a process with threads."""
        return ClassProcess(host, traps=self._traps, **parts)

    def make_faults(self, parts: FaultParts) -> Mapping[str, Callable[[Random], None]]:
        """Return the faults that hit methods."""
        faults = ClassFaults(parts, self._traps)
        return {
            "failed transfer": faults.fail_transfer,
            "slow apply": faults.slow_apply,
            "hanging timer": faults.hanging_timer,
        }
