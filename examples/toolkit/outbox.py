"""Sales that the leader copies to a SQL table. Start it three times, with the arguments 1, 2 and 3."""

import sys
from collections import deque
from dataclasses import dataclass, field
from functools import cache
from itertools import islice

from twisted.enterprise.adbapi import ConnectionPool

import zlayer_consensus as zc

MEMBERS = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]


@dataclass(frozen=True)
class Sell(zc.Command[None]):
    item: str


@dataclass(frozen=True)
class Delivered(zc.Command[None]):
    last_number: int


@dataclass(frozen=True)
class Pending(zc.Query[list[tuple[int, str]]]):
    pass


@dataclass
class Outbox:
    next_number: int = 1
    rows: deque[tuple[int, str]] = field(default_factory=deque)


def apply(state, command):
    match command:
        case Sell(item):
            state.rows.append((state.next_number, item))
            state.next_number += 1
        case Delivered(last_number):
            while state.rows and state.rows[0][0] <= last_number:
                state.rows.popleft()


def query(state, pending):
    return list(islice(state.rows, 100))


def skip_numbers(state, context):
    state.next_number = max(state.next_number, context.time_ms * 1000)


def insert(cursor, rows):
    cursor.execute("CREATE TABLE IF NOT EXISTS sales (number BIGINT PRIMARY KEY, item TEXT)")
    cursor.executemany("INSERT INTO sales VALUES (?, ?) ON CONFLICT (number) DO NOTHING", rows)


@cache
def database():
    return ConnectionPool("sqlite3", "sales.sqlite", check_same_thread=False)


async def deliver(node, leadership):
    while True:
        rows = await node.wait_until(Pending())
        await database().runInteraction(insert, rows)
        await leadership.propose(Delivered(last_number=rows[-1][0]))


application = zc.Application(
    lambda: zc.FunctionStateMachine(Outbox(), apply, on_new_cluster=skip_numbers),
    name="sales",
    types=zc.declare_raft_types(Sell | Delivered, client_commands=Sell),
    query=query,
    while_leader=deliver,
)

if __name__ == "__main__":
    zc.run(int(sys.argv[1]), MEMBERS, f"sales{sys.argv[1]}", application)
