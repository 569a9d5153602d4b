"""Reservations of seats, which expire unless they are made again in time."""

import heapq
from dataclasses import dataclass, field

import zlayer_consensus as zc


@dataclass(frozen=True)
class Reserve(zc.Command[None]):
    seat: str
    seconds: int


@dataclass
class Reservations:
    deadlines: dict[str, int] = field(default_factory=dict)
    heap: list[tuple[int, str]] = field(default_factory=list)


def apply(state, command, context):
    deadline = context.elapsed_ms + command.seconds * 1000
    state.deadlines[command.seat] = deadline
    heapq.heappush(state.heap, (deadline, command.seat))


def next_timer(state):
    return state.heap[0][0] if state.heap else None


def on_timer(state, context):
    expired = []
    while state.heap and state.heap[0][0] <= context.elapsed_ms:
        deadline, seat = heapq.heappop(state.heap)
        if state.deadlines.get(seat) == deadline:  # otherwise it was reserved again since
            del state.deadlines[seat]
            expired.append(seat)
    return expired


def make_machine():
    return zc.FunctionStateMachine(Reservations(), apply, next_timer=next_timer, on_timer=on_timer)


application = zc.Application(make_machine, name="seats", types=zc.declare_raft_types(Reserve, client_commands=Reserve))
