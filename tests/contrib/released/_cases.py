"""The applications whose data is kept, and what was written to them.

A change here has to keep working with the recorded data.
"""

from __future__ import annotations

import time
from dataclasses import dataclass, field
from pathlib import Path
from types import MappingProxyType
from typing import Any

import zlayer_consensus as zc
from tests.kits.recordings.cases import TIMEOUT, Case
from zlayer_consensus.contrib import kv, replicated
from zlayer_consensus.contrib.kv import blocking as kv_blocking
from zlayer_consensus.contrib.kv._commands import encode
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

RELEASES = Path(__file__).parent
STOPPED = "search-stopped"
"""The folder with the directory of a database after an orderly stop, which keeps ``work``."""


@dataclass(frozen=True)
class Add:
    item: str
    count: int


@dataclass
class Stock:
    counts: dict[str, int] = field(default_factory=dict)


class Bug(Exception):
    pass


class Negative(zc.DomainError):
    pass


@dataclass
class Shelves(replicated.Replicated, refusals=Negative):
    stock: Stock = field(default_factory=Stock)

    @replicated.command
    def add(self, item: str, count: int = 1) -> int:
        if count < 0:
            raise Negative("the count is negative")
        self.timers.set(Shelves._expire(item), after=3600)
        self.stock.counts[item] = self.stock.counts.get(item, 0) + count
        return self.stock.counts[item]

    @replicated.command
    def fail(self) -> None:
        raise Bug

    @replicated.command
    def rest(self) -> None:
        time.sleep(2)

    @replicated.command
    def _expire(self, item: str) -> None:
        del self.stock.counts[item]

    @replicated.query
    def counts(self) -> dict[str, int]:
        return self.stock.counts

    @replicated.query
    def ponder(self) -> None:
        time.sleep(2)


def _double(data: dict[str, Any]) -> None:
    data["stock"]["counts"] = {item: 2 * count for item, count in data["stock"]["counts"].items()}


@dataclass
class LaterShelves(Shelves, name="Shelves"):
    """A later release, with a migration, an index and a task that never succeeds."""

    migrations = MappingProxyType({"double": _double})
    orders: dict[int, Add] = field(default_factory=dict)
    by_item = replicated.Index(orders, "item")

    @replicated.command
    def order(self, order: Add) -> None:
        self.orders[len(self.orders)] = order
        self._send.enqueue(order)

    @replicated.task
    @staticmethod
    def _send(order: Add) -> None:
        raise Bug

    @replicated.query
    def ordered(self, item: str) -> list[int]:
        return [each.count for each in self.by_item(item).values()]


class Warehouse(ReplicatedDatabase, refusals=Negative):
    migrations = MappingProxyType({1: "CREATE TABLE stock (item TEXT, count INTEGER)"})

    @replicated.command
    def add(self, item: str, count: int = 1) -> int:
        if count < 0:
            raise Negative("the count is negative")
        self.timers.set(Warehouse._expire(item), after=3600)
        self.db.execute("INSERT INTO stock VALUES (?, ?)", [item, count])
        return self.counts()[item]

    @replicated.command
    def fail(self) -> None:
        raise Bug

    @replicated.command
    def _expire(self, item: str) -> None:
        self.db.execute("DELETE FROM stock WHERE item = ?", [item])

    @replicated.query
    def counts(self) -> dict[str, int]:
        return {row[0]: row[1] for row in self.db.execute("SELECT item, sum(count) FROM stock GROUP BY item")}


_SEARCH = """
    CREATE VIRTUAL TABLE search USING fts5(item, count UNINDEXED, tokenize = porter, prefix = 2);
    CREATE TRIGGER added AFTER INSERT ON stock BEGIN INSERT INTO search VALUES (new.item, new.count); END;
    CREATE TRIGGER deleted AFTER DELETE ON stock BEGIN DELETE FROM search WHERE item = old.item; END;
"""


class Catalogue(Warehouse):
    """A database with a table of FTS5, which triggers fill. It finds its contents through the index of that table."""

    migrations = MappingProxyType({"search": _SEARCH})

    @replicated.query
    def counts(self) -> dict[str, int]:
        items = [item for (item,) in self.db.execute("SELECT DISTINCT item FROM stock")]
        return {item: self.db.execute("SELECT sum(count) FROM search(?)", [item]).fetchone()[0] for item in items}


class SqlStock(ReplicatedDatabase, name="stock"):
    """Takes over the database of a ``SqliteStateMachine``, which versions 0.1.0 and 0.2.0 had."""

    migrations = MappingProxyType({1: "CREATE TABLE stock (item TEXT, count INTEGER)"})

    @replicated.command
    def add(self, item: str) -> None:
        self.db.execute("INSERT INTO stock VALUES (?, 1)", [item])

    @replicated.query
    def counts(self) -> dict[str, int]:
        return {row[0]: row[1] for row in self.db.execute("SELECT item, sum(count) FROM stock GROUP BY item")}


class StoreCase(Case):
    """The store has a client of its own, and its nodes take encoded commands."""

    def connect(self, reactor: Any, address: str) -> Any:
        return kv.KeyValueClient(reactor, [address], discover=False, timeout=TIMEOUT)

    def send(self, client: Any, command: Any) -> Any:
        return client.execute(command)

    def read(self, client: Any) -> Any:
        return client.range()

    def for_node(self, command: Any) -> Any:
        return encode(command)

    def contents_at(self, address: str) -> Any:
        with kv_blocking.KeyValueClient([address], discover=False, timeout=TIMEOUT) as store:
            return list(store.range().kvs)

    def write_at(self, address: str) -> None:
        with kv_blocking.KeyValueClient([address], discover=False, timeout=TIMEOUT) as store:
            store.put("new", "key")


def _case_of(kind: type[Shelves | Warehouse]) -> Case:
    """Return the case of a class. Its snapshot and its log both have timers, and a call that has failed."""
    return Case(
        zc.Application(kind),
        f"{__name__}:{kind.__name__}",
        [kind.add("bolt"), kind.fail(), kind.add("nut", 2)],
        [kind.add("nut", 3), kind.fail(), kind.add("écrou", 1 << 40)],
        {"bolt": 1, "nut": 5, "écrou": 1 << 40},
        [kind.add("pin", -1), kind.add("bolt", 6), kind.add("pin", 7)],
        kind.counts(),
    )


_IF_NEW = kv.Compare("c", kv.Target.VERSION, kv.Comparison.EQUAL, 0)

CASES = {
    "kv": StoreCase(
        kv.APPLICATION,
        "kv",
        [kv.Grant(3600, 7), kv.Put("a", "old"), kv.Put("b", b"\0\xff", lease=7), kv.Put("gone", "soon")],
        [
            kv.Put("a", "new"),
            kv.Delete("gone"),
            kv.Grant(3600, 8),
            kv.KeepAlive(7),
            kv.Txn([_IF_NEW], [kv.Put("c", "created", lease=8)], [kv.Delete("a")]),
            kv.Compact(3),
        ],
        [(b"a", b"new", 2, 5, 2, 0), (b"b", b"\0\xff", 3, 3, 1, 7), (b"c", b"created", 7, 7, 1, 8)],
        [kv.Revoke(9), kv.Put("a", "newer", prev_kv=True), kv.Txn([_IF_NEW], [], [kv.Range("b")]), kv.Revoke(8)],
    ),
    "class": _case_of(Shelves),
    "database": _case_of(Warehouse),
    "search": _case_of(Catalogue),
}


def _other_case(kind: Any, contents: dict[str, int]) -> Case:
    return Case(zc.Application(kind), f"{__name__}:{kind.__name__}", [], [kind.add("nut")], contents, [], kind.counts())


OTHER_CASES = {
    "deploy": _other_case(LaterShelves, {"nut": 4}),
    "sqlite": _other_case(SqlStock, CASES["database"].contents),
}
"""The kinds of data that are recorded in another way, or no longer."""
