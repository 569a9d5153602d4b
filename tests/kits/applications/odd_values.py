"""An application that keeps, returns and refuses values which Python cannot print or compare."""

from __future__ import annotations

from dataclasses import dataclass, field
from datetime import UTC, datetime
from decimal import Decimal
from typing import Any

import zlayer_consensus as zc

HUGE = 10**4300
VALUES = {
    "huge": HUGE,
    "negative": 1 - 2**65536,
    "inside": [HUGE, {"a": (HUGE,)}],
    "key": {HUGE: 1, 1: 2},
    "set": {HUGE, 1},
    "nan": float("nan"),
    "decimal nan": Decimal("NaN"),
    "signalling nan": Decimal("sNaN"),
    "infinity": Decimal("-Infinity"),
    "times": {datetime(2027, 1, 1), datetime(2027, 1, 1, tzinfo=UTC)},
}


@dataclass
class State:
    values: dict[str, Any] = field(default_factory=dict)
    due: Any = None
    leases: dict[zc.LeaseId, int] = field(default_factory=dict)


@dataclass
class Keep(zc.Command[Any]):
    name: str
    value: Any


@dataclass
class Refuse(zc.Command[None]):
    value: Any


@dataclass
class Schedule(zc.Command[None]):
    due: Any


@dataclass
class Get(zc.Query[Any]):
    name: str
    unused: Any = None


@dataclass
class Refused(zc.DomainError):
    value: Any


def apply(state, command):
    match command:
        case Keep(name, value):
            state.values[name] = value
            return value
        case Refuse(value):
            raise Refused(value)
        case Schedule(due):
            state.due = due


def on_timer(state, _context):
    due, state.due = state.due, None
    return due


def machine(apply=apply, on_timer=on_timer):
    return zc.FunctionStateMachine(
        State(),
        apply,
        next_timer=lambda state: state.due,
        on_timer=on_timer,
        leases=lambda state: state.leases,
        on_lease_end=lambda *_: None,
    )


COMMANDS = Keep | Refuse | Schedule | zc.LeaseCommand
application = zc.Application(
    machine,
    name="odd",
    types=zc.declare_raft_types(COMMANDS, client_commands=COMMANDS, client_queries=Get, refusals=Refused),
    query=lambda state, query: state.values.get(query.name),
)
