"""Applications with a state machine, made from a state and a function."""

from __future__ import annotations

from typing import Any

from zlayer_consensus import Application
from zlayer_consensus._encoding.raft_types import RaftTypes, Request, Response, State
from zlayer_consensus.storage import FunctionStateMachine

_OF_MACHINE = ("state_type", "next_timer", "on_timer", "on_new_cluster")


def function_application(
    state: State, apply: Any, types: RaftTypes[Request, Response] | None = None, **options: Any
) -> Application[Request, Response, State]:
    """Return an application. The options are those of ``FunctionStateMachine`` and of ``Application``."""
    own = {name: options.pop(name) for name in _OF_MACHINE if name in options}
    return Application(FunctionStateMachine(state, apply, **own).fresh, types=types, **options)
