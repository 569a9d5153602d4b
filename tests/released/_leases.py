"""The application whose leases ``leases`` records. This module has written that folder, and must not do so again.

- ``entries.json``: entries with chosen times, each with its outcome and the state after it.
- ``node/data.tar.xz``: a data directory with leases in its snapshot and in its log. ``node/state.json`` has its state.
"""

from __future__ import annotations

import json
import shutil
from dataclasses import astuple, dataclass, field
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import Any

import zlayer_consensus as zc
from tests.kits.recordings.recorder import pack
from tests.kits.system import free_ports
from zlayer_consensus import blocking

DATA = Path(__file__).parent / "leases"
DAY_MS = 86_400_000


@dataclass(frozen=True)
class Use(zc.Command[None]):
    lease: zc.LeaseId | None


@dataclass(frozen=True)
class SetAlarm(zc.Command[None]):
    due_ms: int


@dataclass(frozen=True)
class HasTwoLeases(zc.Query[bool]):
    pass


@dataclass
class State:
    leases: dict[zc.LeaseId, int] = field(default_factory=dict)
    alarm_ms: int | None = None
    calls: list[str] = field(default_factory=list)


def _note(state: State, call: str, context: zc.ApplyContext) -> None:
    state.calls.append(f"{context.index}: {call}, with the deadlines {list(state.leases.values())}")


def _apply(state: State, command: Use | SetAlarm, context: zc.ApplyContext) -> None:
    _note(state, "apply", context)
    if isinstance(command, SetAlarm):
        state.alarm_ms = command.due_ms


def _on_timer(state: State, context: zc.ApplyContext) -> None:
    _note(state, "on_timer", context)
    state.alarm_ms = None


def _make_machine() -> zc.FunctionStateMachine:
    return zc.FunctionStateMachine(
        State(),
        _apply,
        next_timer=lambda state: state.alarm_ms,
        on_timer=_on_timer,
        on_new_cluster=lambda state, context: _note(state, "on_new_cluster", context),
        leases=lambda state: state.leases,
        on_lease_end=lambda state, lease, context: _note(state, f"on_lease_end of {lease.index}", context),
    )


TYPES = zc.declare_raft_types(Use | SetAlarm | zc.LeaseCommand, local_queries=HasTwoLeases)
APPLICATION = zc.Application(_make_machine, name="leases", types=TYPES, query=lambda state, _: len(state.leases) == 2)


def as_json(state: State) -> dict[str, Any]:
    return {"leases": [[*astuple(lease), deadline] for lease, deadline in state.leases.items()], "calls": state.calls}


def effect_of(machine: Any, entry: dict[str, Any]) -> dict[str, Any]:
    """Apply an entry of ``entries.json``, and return what that file records about it."""
    context = zc.ApplyContext(*entry["context"])
    machine.state.calls = []

    outcome = None
    if entry["what"] in ("on_timer", "on_new_cluster"):
        getattr(machine, entry["what"])(context)
    else:
        command = TYPES.decode_request(bytes.fromhex(entry["command"]))
        try:
            outcome = TYPES.response_codec(command).encode(machine.apply(command, context)).hex()
        except zc.DomainError as refusal:
            outcome = [refusal.reason, refusal.details]
    return {"outcome": outcome, "next_timer": machine.next_timer(), **as_json(machine.state)}


def _record_entries() -> None:
    machine = _make_machine()
    entries: list[dict[str, Any]] = []

    def add(elapsed_ms: int, what: Any) -> None:
        index = len(entries) + 1
        entry = {"what": str(what), "context": [index, 1_800_000_000_000 + index, elapsed_ms]}
        if not isinstance(what, str):
            entry["command"] = TYPES.encode_request(what).hex()
        entries.append(entry | {"effect": effect_of(machine, entry)})

    for ttl_ms in (1000, 500, DAY_MS, 1, 0, -1, DAY_MS + 1):
        add(100, zc.GrantLease(ttl_ms))
    first, second, longest, shortest = machine.state.leases

    add(101, Use(shortest))
    for command in (Use, zc.RenewLease, zc.ReleaseLease):
        add(102, command(shortest))
    add(102, Use(None))
    add(102, zc.RenewLease(zc.LeaseId(first.index, first.time_ms, 2000)))
    add(102, Use(zc.LeaseId(first.index, first.time_ms + 1, first.ttl_ms)))
    add(102, "on_timer")
    add(103, zc.RenewLease(shortest))

    add(600, zc.RenewLease(second))
    add(700, zc.ReleaseLease(second))
    for command in (Use, zc.RenewLease, zc.ReleaseLease):
        add(700, command(second))
    add(700, SetAlarm(650))
    add(1101, "on_timer")

    add(2000, zc.GrantLease(100))
    add(2000, zc.GrantLease(101))
    add(2101, "on_new_cluster")
    add(2101, "on_timer")
    add(2150, SetAlarm(2160))
    add(2202, "on_timer")
    add(2202, zc.RenewLease(longest))
    add(2203, "on_timer")

    lines = ",\n".join(map(json.dumps, entries))
    (DATA / "entries.json").write_text(f"[\n{lines}\n]\n")


def _record_node() -> None:
    [port] = free_ports(1)
    with TemporaryDirectory() as work:
        live = Path(work, "live")
        with blocking.Node(1, {1: f"127.0.0.1:{port}"}, live, APPLICATION) as node:
            renewed, released, _ = (node.propose(zc.GrantLease(DAY_MS)) for _ in range(3))
            node.snapshot()

            node.propose(zc.RenewLease(renewed))
            node.propose(zc.GrantLease(100))
            node.propose(zc.ReleaseLease(released))
            node.wait_until(HasTwoLeases())
            node.propose(zc.GrantLease(DAY_MS))
            node.propose(Use(renewed))

            state = node.read_state(as_json)
            pack(Path(shutil.copytree(live, Path(work, "crashed"))), DATA / "node")
    (DATA / "node" / "state.json").write_text(json.dumps(state) + "\n")


if __name__ == "__main__":
    DATA.mkdir()
    _record_entries()
    _record_node()
