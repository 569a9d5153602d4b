"""Moves accounts from a cluster whose state is a dict to a new cluster whose state is a database."""

import json
from dataclasses import dataclass
from itertools import islice

from zlayer_consensus import Query, declare_raft_types
from zlayer_consensus.sqlite import SqliteApplication


async def export(node, file):
    """Run at a node of the old cluster. Each read is small, so that it does not block the node."""
    names = await node.read_state(list)
    for start in range(0, len(names), 500):
        batch = names[start : start + 500]
        rows = await node.read_state(lambda accounts, batch=batch: [(name, accounts[name]) for name in batch])
        print(json.dumps(rows), file=file)


@dataclass(frozen=True)
class Load:
    rows: list[tuple[str, int]]


def apply(db, command, context):
    db.executemany("INSERT OR REPLACE INTO accounts VALUES (?, ?)", command.rows)


@dataclass(frozen=True)
class Export(Query[None]):
    path: str


def export_database(db, query):
    """Answers ``node.query(Export(path), timeout=3600)``. ``load`` reads this file, too."""
    rows = db.execute("SELECT name, cents FROM accounts")
    with open(query.path, "w") as file:
        while batch := list(islice(rows, 500)):
            print(json.dumps(batch), file=file)


accounts = SqliteApplication(
    apply,
    query=export_database,
    migrations={1: "CREATE TABLE accounts (name TEXT PRIMARY KEY, cents INTEGER NOT NULL)"},
    types=declare_raft_types(Load),
)


async def load(node, file):
    """Run at a node of the new cluster. If it fails, run it again: a repeated row does no harm."""
    for line in file:
        await node.propose(Load([(name, cents) for name, cents in json.loads(line)]))
