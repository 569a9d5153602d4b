"""A state machine with typed commands and results, like that of the Rust crate's users."""

from __future__ import annotations

from dataclasses import dataclass

import zlayer_consensus as zc


@dataclass(frozen=True)
class Set:
    key: str
    value: str


@dataclass(frozen=True)
class Delete:
    key: str


@dataclass(frozen=True)
class Done:
    existed: bool


def apply(state: dict[str, str], command: Set | Delete) -> Done:
    existed = state.pop(command.key, None) is not None
    if isinstance(command, Set):
        state[command.key] = command.value
    return Done(existed)


def make_machine() -> zc.FunctionStateMachine:
    return zc.FunctionStateMachine({}, apply)


TYPES = zc.declare_raft_types(Set | Delete, Done)
SET = Set("key", "v" * 80)
"""A command that takes about 100 bytes."""
