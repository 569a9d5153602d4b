"""One job, which is claimed with a lease. The second release migrates the state, and forgets the leases."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import zlayer_consensus as zc


@dataclass(frozen=True)
class Claim(zc.Command[bool]):
    lease: zc.LeaseId


@dataclass(frozen=True)
class Note(zc.Command[list[str]]):
    items: list[str]
    lease: zc.LeaseId | None = None


@dataclass(frozen=True)
class Assign(zc.Command[None]):
    to: zc.LeaseId | str | None


@dataclass(frozen=True)
class Echo(zc.Query[zc.LeaseId]):
    lease: zc.LeaseId


@dataclass
class State:
    leases: dict[zc.LeaseId, int] = field(default_factory=dict)
    holder: zc.LeaseId | None = None
    applied: list[str] = field(default_factory=list)
    ended: list[zc.LeaseId] = field(default_factory=list)


@dataclass
class NewState:
    deadlines: dict[zc.LeaseId, int] = field(default_factory=dict)
    holder: zc.LeaseId | None = None
    applied: list[str] = field(default_factory=list)
    ended: list[zc.LeaseId] = field(default_factory=list)


def apply(state: State | NewState, command: Any) -> Any:
    state.applied.append(type(command).__name__)
    match command:
        case Claim(lease):
            state.holder = state.holder or lease
            return state.holder == lease
        case Note(items):
            return items
    return None


def free(state: State | NewState, lease: zc.LeaseId, context: zc.ApplyContext) -> None:
    state.ended.append(lease)
    if state.holder == lease:
        state.holder = None


def migrate(old: State, context: zc.ApplyContext) -> NewState:
    return NewState({}, old.holder, old.applied, old.ended)


def leases_of(state: State | NewState) -> dict[zc.LeaseId, int]:
    return state.leases if isinstance(state, State) else state.deadlines


def make_machine(state: Any = None, **options: Any) -> zc.FunctionStateMachine:
    return zc.FunctionStateMachine(state or State(), apply, **{"leases": leases_of, "on_lease_end": free, **options})


COMMANDS = Claim | Note | Assign | zc.LeaseCommand
TYPES = zc.declare_raft_types(COMMANDS, client_commands=COMMANDS, client_queries=Echo)

CLAIMS = zc.Application(make_machine, name="claims", types=TYPES, query=lambda _, echo: echo.lease)
MIGRATING = CLAIMS.replace(state=lambda: make_machine(NewState()), version=2, previous=CLAIMS, migrate=migrate)
