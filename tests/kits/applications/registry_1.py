"""Version 1 of a registry of addresses. Version 2 has it as its previous application."""

from dataclasses import dataclass, field

import zlayer_consensus as zc

LEASE_MS = 600_000


@dataclass(frozen=True)
class Lease:
    ip: str
    owner: str


@dataclass
class State:
    used: int = 0
    free: dict[str, bool] = field(default_factory=dict)
    owners: dict[str, str] = field(default_factory=dict)
    deadlines: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Allocate(zc.Command[Lease]):
    owner: str
    ttl_ms: int = LEASE_MS


@dataclass(frozen=True)
class Release(zc.Command[None]):
    ip: str


@dataclass(frozen=True)
class Lookup(zc.Query[Lease]):
    ip: str


@dataclass(frozen=True)
class OwnedBy(zc.Query[list[Lease]]):
    """Clients may not send this query."""

    owner: str


class NoSuchLease(zc.DomainError):
    pass


def find(state: State, ip: str) -> Lease:
    if ip not in state.owners:
        raise NoSuchLease(message=ip)
    return Lease(ip, state.owners[ip])


def release(state: State, ip: str) -> None:
    del state.owners[ip], state.deadlines[ip]
    state.free[ip] = True


def apply(state: State, command: Allocate | Release, context: zc.ApplyContext) -> Lease | None:
    if isinstance(command, Release):
        release(state, find(state, command.ip).ip)
        return None

    if state.free:
        ip, _ = state.free.popitem()  # the address that was released last
    else:
        state.used += 1
        ip = f"ip{state.used}"
    state.owners[ip] = command.owner
    state.deadlines[ip] = context.elapsed_ms + command.ttl_ms
    return find(state, ip)


def query(state: State, query: Lookup | OwnedBy) -> object:
    if isinstance(query, Lookup):
        return find(state, query.ip)
    assert isinstance(query, OwnedBy)
    return [Lease(ip, owner) for ip, owner in state.owners.items() if owner == query.owner]


def next_timer(state: State) -> int | None:
    return min(state.deadlines.values(), default=None)


def on_timer(state: State, context: zc.ApplyContext) -> None:
    for ip in [ip for ip, deadline in state.deadlines.items() if deadline <= context.elapsed_ms]:
        release(state, ip)


def on_new_cluster(state: State, context: zc.ApplyContext) -> None:
    state.used += 100


def check_command(state: State, command: Allocate | Release, quota_bytes: int) -> None:
    if isinstance(command, Allocate) and command.owner == "single" and "single" in state.owners.values():
        raise zc.DomainError("has_one", "version 1")


def make_machine() -> zc.FunctionStateMachine:
    return zc.FunctionStateMachine(
        State(), apply, next_timer=next_timer, on_timer=on_timer, on_new_cluster=on_new_cluster
    )


TYPES = zc.declare_raft_types(
    Allocate | Release,
    client_commands=Allocate | Release,
    client_queries=Lookup,
    local_queries=OwnedBy,
    refusals=NoSuchLease,
)
application = zc.Application(make_machine, name="registry", types=TYPES, query=query, check_command=check_command)
