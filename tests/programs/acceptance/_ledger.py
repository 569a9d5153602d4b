"""A list of items as an application of each kind, and a client that appends to it and reads it all the time.

Two versions of the package run a copy of this file, so it imports nothing from ``tests``.
"""

from __future__ import annotations

import itertools
import json
import sys
import time
from dataclasses import dataclass, field
from typing import Any

import zlayer_consensus as zc
from zlayer_consensus import blocking, kv
from zlayer_consensus.errors import ConsensusError
from zlayer_consensus.sqlite import ReplicatedDatabase


@dataclass(frozen=True)
class Append:
    item: str


@dataclass(frozen=True)
class Items(zc.Query[tuple[int, list[str]]]):
    limit: int


def _check(item: str) -> None:
    if item.endswith("!"):
        raise zc.DomainError("refused")


def _apply(state: list[str], command: Append, _context: object) -> None:
    _check(command.item)
    state.append(command.item)


machine: zc.Application[Any, Any, Any] = zc.Application(
    lambda: zc.FunctionStateMachine([], _apply, state_type=list[str]),
    name="machine",
    types=zc.declare_raft_types(Append, None, client_commands=Append, client_queries=Items),
    query=lambda state, query: (len(state), state[: query.limit]),
)


@dataclass
class Fields(zc.Replicated):
    appended: list[str] = field(default_factory=list)

    @zc.command
    def append(self, item: str) -> None:
        self.appended.append(item)
        _check(item)

    @zc.query
    def items(self, limit: int) -> tuple[int, list[str]]:
        return len(self.appended), self.appended[:limit]


class Database(ReplicatedDatabase):
    migrations = {1: "CREATE TABLE items (item TEXT)"}

    @zc.command
    def append(self, item: str) -> None:
        self.db.execute("INSERT INTO items VALUES (?)", [item])
        _check(item)

    @zc.query
    def items(self, limit: int) -> tuple[int, list[str]]:
        [(count,)] = self.db.execute("SELECT count(*) FROM items")
        return count, [item for (item,) in self.db.execute("SELECT item FROM items LIMIT ?", [limit])]


KINDS = {"store": "kv", "machine": "ledger:machine", "fields": "ledger:Fields", "sqlite": "ledger:Database"}


class Ledger:
    """A blocking client for any of the ``KINDS``. The cluster refuses an item that ends with ``!``."""

    def __init__(self, kind: str, addresses: list[str], discover: bool = True) -> None:
        self._class: Any = {"fields": Fields, "sqlite": Database}.get(kind)
        self._kind = kind
        self.client: Any = (
            blocking.KeyValueClient(addresses, discover=discover)
            if kind == "store"
            else blocking.ApplicationClient(self._class or machine, addresses, discover=discover)
        )

    def append(self, item: str, timeout: float | None) -> None:
        if self._kind == "store":
            self.client.put(item, "", lease=404 if item.endswith("!") else 0, timeout=timeout)
        else:
            self.client.propose(self._class.append(item) if self._class else Append(item), timeout=timeout)

    def items(self, limit: int) -> tuple[int, list[str]]:
        """Return the number of items, and the first of them, each as often as it was appended."""
        if self._kind == "store":
            found = self.client.execute(kv.Range("item", kv.prefix_end(b"item"), limit))
            return found.count, [each.key.decode() for each in found.kvs for _ in range(each.version)]
        count, items = self.client.query(self._class.items(limit) if self._class else Items(limit))
        return count, items


def main(kind: str, name: str, *addresses: str) -> None:
    """Print where the package is, and then a line for each write and the read after it, until killed."""
    print(json.dumps(zc.__file__), flush=True)
    ledger = Ledger(kind, list(addresses))
    for number in itertools.count():
        item, outcome = f"item-{name}-{number}{'!' * (number % 10 == 9)}", "acknowledged"
        is_hurried = number % 10 == 4  # so that some time out; all others have to get their outcome
        try:
            ledger.append(item, timeout=0.005 if is_hurried else None)
        except zc.DomainError:
            outcome = "failed"
        except ConsensusError as error:
            if not is_hurried:
                raise
            outcome = "unknown" if error.may_have_happened else "failed"
        assert is_hurried or (outcome == "failed") == item.endswith("!"), f"the write of {item} is {outcome}"
        written_at = time.monotonic()
        size, _ = ledger.items(limit=1)
        print(json.dumps([item, outcome, written_at, size, time.monotonic()]), flush=True)
        time.sleep(0.05)


if __name__ == "__main__":
    main(*sys.argv[1:])
