"""Workers that are forgotten unless they renew their registration in time."""

import heapq
from dataclasses import dataclass, field

import zlayer_consensus as zc


@dataclass(frozen=True)
class Renew(zc.Command[None]):
    worker: str
    seconds: int


@dataclass
class Workers:
    deadlines: dict[str, int] = field(default_factory=dict)
    heap: list[tuple[int, str]] = field(default_factory=list)


def apply(state, command, context):
    deadline = context.elapsed_ms + command.seconds * 1000
    state.deadlines[command.worker] = deadline
    heapq.heappush(state.heap, (deadline, command.worker))


def next_timer(state):
    return state.heap[0][0] if state.heap else None


def on_timer(state, context):
    expired = []
    while state.heap and state.heap[0][0] <= context.elapsed_ms:
        deadline, worker = heapq.heappop(state.heap)
        if state.deadlines.get(worker) == deadline:  # otherwise the worker has renewed it since
            del state.deadlines[worker]
            expired.append(worker)
    return expired


def make_machine():
    return zc.FunctionStateMachine(Workers(), apply, next_timer=next_timer, on_timer=on_timer)


application = zc.Application(make_machine, name="workers", types=zc.declare_raft_types(Renew, client_commands=Renew))
