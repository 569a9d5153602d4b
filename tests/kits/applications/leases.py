"""A state machine with many records, and a query that can ask for too many of them."""

from __future__ import annotations

from dataclasses import dataclass, field
from itertools import islice

import zlayer_consensus as zc


@dataclass(frozen=True)
class Lease:
    name: str
    owner: str
    expires_ms: int
    renewals: int = 0


@dataclass
class State:
    leases: dict[int, Lease] = field(default_factory=dict)


@dataclass(frozen=True)
class Grant:
    count: int


@dataclass(frozen=True)
class Leases(zc.Query[list[Lease]]):
    limit: int | None = None


def _apply(state: State, command: Grant) -> int:
    first = len(state.leases)
    for key in range(first, first + command.count):
        state.leases[key] = Lease(f"lease-{key}", "anna", key)
    return len(state.leases)


def _query(state: State, query: Leases) -> list[Lease]:
    return list(islice(state.leases.values(), query.limit))


application = zc.Application(
    lambda: zc.FunctionStateMachine(State(), _apply),
    name="leases",
    types=zc.declare_raft_types(Grant, int, client_commands=Grant, client_queries=Leases),
    query=_query,
)
