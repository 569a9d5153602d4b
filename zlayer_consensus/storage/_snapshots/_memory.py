"""The state machine store with snapshots in memory."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar, overload

from zope.interface import implementer

from .._executor import InlineExecutor
from .._function_machine import FunctionStateMachine, as_state_machine
from .._interfaces import ApplyContext, IStateMachine, IStateMachineStore
from .._memory_files import MemoryFileSystem
from ._store import SnapshotStore
from .files import SnapshotDirectory

_S = TypeVar("_S")


@implementer(IStateMachineStore)
class MemStateMachine(SnapshotStore):
    """A snapshot store, despite its name: it wraps the application's state machine, and keeps its snapshots in memory.

    Use it for tests, and for data that may be lost with the process. The application is given in one of two forms:
    ``MemStateMachine(machine)``, or ``MemStateMachine(initial_state, apply)``. Every call completes at once. To
    simulate a restart of the process, use :meth:`reopened`. A machine that provides :class:`IWorkingDirectory` gets a
    temporary directory.

    :param machine: an object that provides :class:`IStateMachine`.
    :param initial_state: the initial state of every replica; see :class:`FunctionStateMachine`.
    :param apply: ``apply(state, command)`` or ``apply(state, command, context)``; changes ``state`` in place.
    :param state_type: the state's type for conversion, for example ``dict[str, Job]``.
    :param exceptions_are_results: set this only if ``apply`` changes nothing when it raises; see
        :class:`FunctionStateMachine`.
    :param next_timer: ``next_timer(state)``, for an application with timers; see :class:`FunctionStateMachine`.
    :param on_timer: ``on_timer(state, context)``, together with ``next_timer``.
    :param keep: number of snapshots to keep. Snapshots with open readers are kept in addition.
    :raises TypeError: if the arguments match neither form.
    """

    @overload
    def __init__(self, machine: IStateMachine, *, keep: int = ...) -> None: ...

    @overload
    def __init__(
        self,
        initial_state: _S,
        apply: Callable[[_S, Any], Any] | Callable[[_S, Any, ApplyContext], Any],
        *,
        state_type: Any = ...,
        exceptions_are_results: bool = ...,
        next_timer: Callable[[_S], int | None] | None = ...,
        on_timer: Callable[[_S, ApplyContext], object] | None = ...,
        keep: int = ...,
    ) -> None: ...

    def __init__(self, *application: Any, keep: int = 2, **named: Any) -> None:
        machine = as_state_machine(*application, **named)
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
