"""SQLite, the same at every member of a cluster. Start it three times, with the arguments 1, 2 and 3."""

import sys
from dataclasses import dataclass
from typing import Any

import zlayer_consensus as zc
from zlayer_consensus.sqlite import SqliteApplication


@dataclass(frozen=True)
class Select(zc.Query[list]):
    sql: str


def apply(db, statements, context):
    """Run ``[[sql, parameters], ...]`` in one transaction; return the rows of each statement."""
    return [db.execute(sql, parameters).fetchall() for sql, parameters in statements]


def select(db, query):
    return db.execute(query.sql).fetchall()


TYPES = zc.declare_raft_types(client_commands=Any, client_queries=Select)
database = SqliteApplication(apply, name="sql", types=TYPES, query=select, exceptions_are_results=True)

if __name__ == "__main__":
    members = [zc.InitialMember(n, f"127.0.0.1:{7000 + n}", f"127.0.0.1:{8000 + n}") for n in (1, 2, 3)]
    zc.run(int(sys.argv[1]), members, f"sql{sys.argv[1]}", database)
