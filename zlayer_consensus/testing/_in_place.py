"""Detects an ``apply`` function that returns a new state instead of changing the old one."""

from __future__ import annotations

from copy import deepcopy
from typing import Any

from ..storage import FunctionStateMachine
from ._difference import are_equal, short

RULE = "apply must change its first argument in place, and what it returns is only the command's result"


class InPlaceCheck:
    """Watches the commands of an application that consists of a state and a function.

    A single command proves nothing: it may only read, and its result may happen to be a dict. So a problem is reported
    only if the state has never changed.

    :param machine: a machine in the initial state. For a state machine class, nothing is checked.
    """

    def __init__(self, machine: object) -> None:
        self.problem = ""
        """What is wrong, judging by the commands so far; empty if nothing is."""
        self._initial = deepcopy(machine.state) if isinstance(machine, FunctionStateMachine) else None
        self.unchanged = self._initial is not None
        """Whether the state of a function-based machine has never changed."""

    def applied(self, machine: Any, result: object) -> None:
        """Record that a machine has applied a command or a timer."""
        if not self.unchanged:
            return
        state = machine.state
        if not are_equal(state, self._initial):
            self.unchanged = False
            self.problem = ""
            return
        # Reducers often return the pair of the new state and a result.
        for value in (result, *(result if type(result) is tuple else ())):
            is_like_state = type(value) is type(state) and (type(state) is not dict or _has_keys(value, state))
            if is_like_state and not are_equal(value, state):
                self.problem = (
                    f"apply has never changed the state, but has returned {short(value)}, which looks like a "
                    f"new state. That has no effect: {RULE}"
                )


def _has_keys(value: Any, state: dict[object, object]) -> bool:
    return all(key in value for key in state)
