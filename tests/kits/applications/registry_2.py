"""Version 2 of the registry, with another layout, another order of reusing addresses, and calls that have grown."""

from collections import deque
from dataclasses import dataclass, field

import zlayer_consensus as zc

from . import registry_1

LEASE_MS = 600_000


@dataclass(frozen=True)
class Lease:
    ip: str
    owner: str
    note: str = ""


@dataclass(frozen=True)
class Held:
    holder: str
    deadline: int
    note: str = ""


@dataclass
class State:
    used: int = 0
    free: deque[str] = field(default_factory=deque)
    leases: dict[str, Held] = field(default_factory=dict)


@dataclass(frozen=True)
class Allocate(zc.Command[Lease]):
    owner: str
    ttl_ms: int = LEASE_MS
    note: str = ""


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
    limit: int = 100


@dataclass(frozen=True)
class CountFree(zc.Query[int]):
    pass


class NoSuchLease(zc.DomainError):
    pass


def migrate(old: registry_1.State, context: zc.ApplyContext) -> State:
    leases = {ip: Held(owner, old.deadlines[ip]) for ip, owner in old.owners.items()}
    return State(old.used, deque(old.free), leases)


def find(state: State, ip: str) -> Lease:
    if ip not in state.leases:
        raise NoSuchLease(message=ip)
    return Lease(ip, state.leases[ip].holder, state.leases[ip].note)


def release(state: State, ip: str) -> None:
    del state.leases[ip]
    state.free.append(ip)


def apply(state: State, command: Allocate | Release, context: zc.ApplyContext) -> Lease | None:
    if isinstance(command, Release):
        release(state, find(state, command.ip).ip)
        return None

    if state.free:
        ip = state.free.popleft()  # the address that was released first
    else:
        state.used += 1
        ip = f"ip{state.used}"
    state.leases[ip] = Held(command.owner, context.elapsed_ms + command.ttl_ms, command.note)
    return find(state, ip)


def query(state: State, query: Lookup | OwnedBy | CountFree) -> object:
    if isinstance(query, Lookup):
        return find(state, query.ip)
    if isinstance(query, CountFree):
        return len(state.free)
    return [find(state, ip) for ip, held in state.leases.items() if held.holder == query.owner][: query.limit]


def next_timer(state: State) -> int | None:
    return min((held.deadline for held in state.leases.values()), default=None)


def on_timer(state: State, context: zc.ApplyContext) -> None:
    for ip in [ip for ip, held in state.leases.items() if held.deadline <= context.elapsed_ms]:
        release(state, ip)


def on_new_cluster(state: State, context: zc.ApplyContext) -> None:
    state.used += 200


def check_command(state: State, command: Allocate | Release, quota_bytes: int) -> None:
    holders = (held.holder for held in state.leases.values())
    if isinstance(command, Allocate) and command.owner == "single" and "single" in holders:
        raise zc.DomainError("has_one", "version 2")


def make_machine() -> zc.FunctionStateMachine:
    return zc.FunctionStateMachine(
        State(), apply, next_timer=next_timer, on_timer=on_timer, on_new_cluster=on_new_cluster
    )


TYPES = zc.declare_raft_types(
    Allocate | Release,
    client_commands=Allocate | Release,
    client_queries=Lookup | CountFree,
    local_queries=OwnedBy,
    refusals=NoSuchLease,
)
application = zc.Application(
    make_machine,
    name="registry",
    types=TYPES,
    query=query,
    check_command=check_command,
    version=2,
    previous=registry_1.application,
    migrate=migrate,
)
without_copy = application.replace(previous=1, migrate=None)


def fail(old: registry_1.State, context: zc.ApplyContext) -> State:
    """A migration that works only while the registry is empty."""
    return State(leases={ip: Held(owner, old.deadlines[owner]) for ip, owner in old.owners.items()})


def keep_dict(old: registry_1.State, context: zc.ApplyContext) -> State:
    """A migration whose result does not have the declared types."""
    return State(free=old.free)  # type: ignore[arg-type]  # the mistake


def through_set(old: registry_1.State, context: zc.ApplyContext) -> State:
    """A migration whose result depends on the hash seed."""
    state = migrate(old, context)
    state.free.extend({f"spare{number}" for number in range(50)})
    return state


unordered = application.replace(migrate=through_set)
failing = application.replace(migrate=fail)
unsavable = application.replace(migrate=keep_dict)
