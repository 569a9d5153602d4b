"""What an application that comes with the toolkit may add to a run of the simulator."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from random import Random
from typing import Any, NamedTuple

from ..._plugins import SIMULATOR, load_plugins
from ...storage import IStateMachine
from .._memory_network import MemoryNetwork
from ._base._context import Context
from ._checks._ledger import Ledger
from ._checks._quorums import Quorums
from ._clients._workload import Workload
from ._convergence import Convergence
from ._machines._cluster import SimulatedCluster
from ._machines._host import Host, Process
from ._plans._plan import Plan
from ._plans._scenario import Scenario


class FaultParts(NamedTuple):
    """What the faults of a plugin may use.

    :param skip: advances the leader's cluster time by so many seconds.
    """

    context: Context
    cluster: SimulatedCluster
    network: MemoryNetwork
    quorums: Quorums
    workload: Workload
    skip: Callable[[float], None]


class SimulatorPlugin:
    """Makes the parts of one run of a state machine. It is the base class of the plugins in ``_plugins.SIMULATOR``."""

    ledger_type = Ledger
    convergence_type = Convergence

    def is_for(self, scenario: Scenario) -> bool:
        """Return whether this plugin makes the parts for a scenario."""
        return False

    def configure(self, machine: IStateMachine, plan: Plan) -> None:
        """Give a new machine the settings of a plan, if it is one of this plugin's application."""

    def make_process(self, host: Host, **parts: Any) -> Process:
        """Return a new process; see :class:`Process` for the arguments."""
        return Process(host, **parts)

    def make_faults(self, parts: FaultParts) -> Mapping[str, Callable[[Random], None]]:
        """Return further kinds of faults, by their names."""
        return {}


def plugin_for(scenario: Scenario) -> SimulatorPlugin:
    """Return a new plugin for one run of a scenario."""
    for plugin in load_plugins(SIMULATOR, SimulatorPlugin):
        if plugin.is_for(scenario):
            return plugin
    return SimulatorPlugin()


def configure_machine(machine: IStateMachine, plan: Plan) -> None:
    """Let all plugins configure a new machine, whichever of them makes the parts of the run."""
    for plugin in load_plugins(SIMULATOR, SimulatorPlugin):
        plugin.configure(machine, plan)
