"""A list of items in the store and in both kinds of class, and a client for them.

The nodes of a class also run a program that makes bursts of calls.
Several versions of the package run a copy of this file and of the modules ``_ledger_*``, so it imports nothing else
from ``tests``.
"""

from __future__ import annotations

import os
import sys
from collections import deque
from dataclasses import dataclass, field
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING, Any

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater

import zlayer_consensus as zc
from zlayer_consensus import blocking
from zlayer_consensus.contrib import kv, replicated
from zlayer_consensus.contrib.kv import blocking as kv_blocking
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase
from zlayer_consensus.errors import ConsensusError

if TYPE_CHECKING or __package__:
    from tests.acceptance._ledger_client import BURSTS, keep_calling
    from tests.acceptance._ledger_models import Entry
else:  # this is the copy
    from _ledger_client import BURSTS, keep_calling
    from _ledger_models import Entry

_BURST, _OPEN_BURSTS = 300, 2


def _check(item: str) -> None:
    if item.endswith("!"):
        raise zc.DomainError("refused")


@dataclass
class Fields(replicated.Replicated):
    appended: list[Entry] = field(default_factory=list)
    counts: dict[int, int] = field(default_factory=dict)

    @replicated.command
    def count(self, caller: int) -> int:
        self.counts[caller] = self.counts.get(caller, 0) + 1
        return self.counts[caller]

    @replicated.command
    def append(self, entry: Entry) -> None:
        self.appended.append(entry)
        _check(entry.item)

    @replicated.query
    def items(self, limit: int) -> tuple[int, list[str]]:
        return len(self.appended), [each.item for each in self.appended[:limit]]


class Database(ReplicatedDatabase):
    migrations = {1: "CREATE TABLE items (item TEXT)", 2: "CREATE TABLE counts (caller INTEGER PRIMARY KEY, n INT)"}

    @replicated.command
    def count(self, caller: int) -> int:
        sql = "INSERT INTO counts VALUES (?, 1) ON CONFLICT DO UPDATE SET n = n + 1 RETURNING n"
        return int(self.db.execute(sql, [caller]).fetchone()[0])

    @replicated.command
    def append(self, entry: Entry) -> None:
        self.db.execute("INSERT INTO items VALUES (?)", [entry.item])
        _check(entry.item)

    @replicated.query
    def items(self, limit: int) -> tuple[int, list[str]]:
        [(count,)] = self.db.execute("SELECT count(*) FROM items")
        return count, [item for (item,) in self.db.execute("SELECT item FROM items LIMIT ?", [limit])]


def _burst(kind: type[Fields | Database], node: Any) -> Deferred[list[int]]:
    calls = []
    for number in range(_BURST):
        calls.append(node.propose(kind.count(os.getpid()), timeout=120))
        # A new leader refuses the ordered calls in its first batch at once. This one makes it wait for the takeover.
        if number % 50 == 0:
            node.propose(kind.count(0), timeout=120, retry=False).addErrback(lambda each: each.trap(ConsensusError))
    return gatherResults(calls, consumeErrors=True)


async def _make_bursts(kind: type[Fields | Database], node: Any) -> None:
    """Check that each call takes effect once, and in its order. An exception stops the node.

    The bursts overlap, so that an entry which drops replies is often on its way to the leader.
    A node makes them while it has a file ``bursts-ID`` beside the file ``BURSTS``. After each burst, it adds a digit to
    its file: the number of those that are still open.
    """
    switch = Path(__file__).with_name(BURSTS)
    own, bursts, done = switch.with_name(f"{BURSTS}-{node.node_id}"), deque[Any](), 0
    while True:
        while switch.exists() and own.exists() and len(bursts) < _OPEN_BURSTS:
            bursts.append(_burst(kind, node))
        if not bursts:
            await deferLater(node.clock, 0.05)
            continue
        results = await bursts.popleft()
        assert results == list(range(done + 1, done + _BURST + 1)), f"after {done} calls, a burst has got {results}"
        done += _BURST
        with own.open("a") as file:
            file.write(str(len(bursts)))


fields = zc.Application(Fields, main=partial(_make_bursts, Fields))
database = zc.Application(Database, main=partial(_make_bursts, Database))
KINDS = {"store": "kv", "fields": "ledger:fields", "sqlite": "ledger:database"}


class Ledger:
    """A blocking client for any of the ``KINDS``. The cluster refuses an item that ends with ``!``."""

    def __init__(self, kind: str, addresses: list[str], discover: bool = True) -> None:
        classes: dict[str, Any] = {"fields": Fields, "sqlite": Database}
        self._class: Any = classes.get(kind)
        self._kind = kind
        token = os.environ["ZCONSENSUS_TOKEN"]
        self.client: Any = (
            kv_blocking.KeyValueClient(addresses, token=token, discover=discover)
            if kind == "store"
            else blocking.ApplicationClient(classes[kind], addresses, token=token, discover=discover)
        )

    def append(self, item: str, timeout: float | None) -> None:
        if self._kind == "store":
            self.client.put(item, "", lease=404 if item.endswith("!") else 0, timeout=timeout)
        else:
            self.client.propose(self._class.append(Entry(item=item)), timeout=timeout)

    def items(self, limit: int) -> tuple[int, list[str]]:
        """Return the number of items, and the first of them, each as often as it was appended."""
        if self._kind == "store":
            found = self.client.execute(kv.Range("item", kv.prefix_end(b"item"), limit))
            return found.count, [each.key.decode() for each in found.kvs for _ in range(each.version)]
        count, items = self.client.query(self._class.items(limit))
        return count, items


def main(kind: str, name: str, *addresses: str) -> None:
    ledger = Ledger(kind, list(addresses))
    keep_calling(ledger.append, lambda: ledger.items(limit=1)[0], name)


if __name__ == "__main__":
    main(*sys.argv[1:])
