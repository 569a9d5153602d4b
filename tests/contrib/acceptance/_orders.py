"""Two releases of a class in SQLite, whose index is in another order than its table. The nodes import this module."""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import Final

from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

_TABLE: Final = "CREATE TABLE orders (id INTEGER PRIMARY KEY, customer TEXT, note BLOB);"
_INDEX: Final = "CREATE INDEX by_customer ON orders (customer);"
_NOTE_BYTES, _ROW_BYTES = 150, 230
"""The second includes the row's entry in the index."""


class Orders(ReplicatedDatabase):
    migrations = {"orders": _TABLE + _INDEX}

    @replicated.command
    def order(self, customer: str) -> None:
        self.db.execute("INSERT INTO orders (customer, note) VALUES (?, zeroblob(?))", [customer, _NOTE_BYTES])

    @replicated.query
    def last_id(self) -> int:
        return int(self.db.execute("SELECT max(id) FROM orders").fetchall()[0][0])


class NewOrders(Orders, name="Orders"):
    migrations = {"gifts": "ALTER TABLE orders ADD COLUMN is_gift INTEGER DEFAULT 0"}


def write_database(path: str, size: float) -> int:
    """Write an ordinary file of about so many bytes, many times as fast as commands could; return its rows."""
    rows = int(size / _ROW_BYTES)
    with closing(sqlite3.connect(path)) as db:
        db.executescript(f"""
            PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF; {_TABLE}
            WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {rows})
            INSERT INTO orders SELECT i, hex(randomblob(12)), randomblob({_NOTE_BYTES}) FROM n;
            {_INDEX}
        """)
    return rows
