"""The state machine store with snapshots in memory."""

from __future__ import annotations

from collections.abc import Callable

from zope.interface import implementer

from .._executor import InlineExecutor
from .._function_machine import FunctionStateMachine, machine_from
from .._interfaces import IStateMachine, IStateMachineStore
from .._memory_files import MemoryFileSystem
from ._store import SnapshotStore
from .files import SnapshotDirectory


@implementer(IStateMachineStore)
class MemStateMachine(SnapshotStore):
    """A snapshot store, despite its name: it wraps the application's state machine, and keeps its snapshots in memory.

    Use it for tests, and for data that may be lost with the process. The application is given in one of two forms:
    ``MemStateMachine(machine)``, or ``MemStateMachine(initial_state, apply)``. Every call completes at once. To
    simulate a restart of the process, use :meth:`reopened`. A machine that provides :class:`IWorkingDirectory` gets a
    temporary directory.

    :param machine: an object that provides :class:`IStateMachine`; with ``apply``, the initial state.
    :param apply: the function for an initial state. The two are the first arguments of :class:`FunctionStateMachine`;
        to use its other arguments, create the machine yourself.
    :param keep: number of snapshots to keep. Snapshots with open readers are kept in addition.
    :raises TypeError: if the arguments match neither form.
    """

    def __init__(
        self,
        machine: object,
        apply: Callable[..., object] | None = None,
        *,
        keep: int = 2,
    ) -> None:
        machine = machine_from(machine, apply)
        super().__init__(machine, SnapshotDirectory(MemoryFileSystem(), "memory"), InlineExecutor(), keep)

    def reopened(self, machine: IStateMachine | None = None) -> MemStateMachine:
        """Return a new store with this one's snapshots, not yet open. This one must not be used afterwards.

        :param machine: the application in its initial state. It can be omitted if this store has an ``apply`` function.
        :raises TypeError: if ``machine`` is needed and missing.
        """
        if machine is None:
            if not isinstance(self.machine, FunctionStateMachine):
                raise TypeError(f"give a new {type(self.machine).__qualname__}: the old one has the old state")
            machine = self.machine.fresh()
        other = MemStateMachine(machine, keep=self._keep)
        other._directory = self._directory
        return other
