"""What an application that comes with the toolkit may add to the simulator."""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred

from ...._plugins import SIMULATOR, load_plugins
from ....node import ConsensusNode
from ....storage import IStateMachine
from .._checks._checker import Checker
from .._checks._ledger import Ledger
from .._plans._plan import Plan
from .._plans._scenario import Scenario, Version
from ._threads import Threads


class ReplicaParts(NamedTuple):
    """What a :class:`ProcessorReplica` gets from its simulated process.

    :param substitutes: see :class:`Scenario`.
    :param changed: called with the index after each change, and with whether a snapshot was restored.
    :param timers_hidden: returns whether the machine should currently report that no timer or task is due.
    """

    machine: IStateMachine
    version: Version
    threads: Threads
    substitutes: Mapping[str, Callable[..., object]]
    changed: Callable[[int, bool], object]
    timers_hidden: Callable[[], bool]


class ProcessorReplica(ABC):
    """Takes the place of ``Replica`` if the machine has its own processor, as that of a replicated class has."""

    machine: Any
    """The application's machine."""
    watched: Any
    """The proxy of the machine that is passed to the node."""
    index: int
    """The index of the last change that the state includes."""

    @abstractmethod
    def attach(self, node: ConsensusNode) -> None:
        """Observe the node that runs the machine. This is called before the node starts."""

    @abstractmethod
    def next_timer(self) -> int | None:
        """Return the cluster time at which the next timer is due."""

    @abstractmethod
    def read(self, read: Any, timeout: float | None, forward: bool | None, stale: bool) -> Deferred[Any]:
        """Make a client's read; fires with what the ledger needs to check it, and with its result."""

    @abstractmethod
    def on_handover(self, callback: Callable[[int, int], object]) -> None:
        """Have the running node call ``callback(target, applied)`` when it hands over to a member for its release.

        ``applied`` is the index that the node had applied when it asked that member for its status.
        """

    @abstractmethod
    def leading_version(self) -> int:
        """Return which of the scenario's versions has led last, according to the state."""

    @abstractmethod
    def untried_tasks(self) -> set[str]:
        """Return the ids of the tasks with substitutes that have no outcome yet, or whose returned call has none."""


class SimulatorPlugin:
    """The base class of the plugins in ``_plugins.SIMULATOR``."""

    def configure(self, machine: IStateMachine, plan: Plan) -> None:
        """Give a new machine the settings of a plan, if it is one of this plugin's application."""

    def make_ledger(self, scenario: Scenario, checker: Checker) -> Ledger | None:
        """Return the ledger for a scenario of this plugin's application, if the ordinary one does not fit."""
        return None

    def make_replica(self, ledger: Ledger, parts: ReplicaParts) -> ProcessorReplica | None:
        """Return the observer of one process, if the ledger is from :meth:`make_ledger`."""
        return None


@cache
def simulator_plugins() -> list[SimulatorPlugin]:
    """Return the plugins."""
    return list(load_plugins(SIMULATOR, SimulatorPlugin))
