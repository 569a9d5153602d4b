"""Classes with data to look at: many types, hostile text, a timer and a task that fails."""

from __future__ import annotations

from collections import deque
from dataclasses import dataclass, field
from datetime import date
from decimal import Decimal
from enum import Enum

from pydantic import BaseModel

from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

HOSTILE = "<img src=x onerror=\"document.title='taken'\">\x1b[2J&key=%"


class Size(Enum):
    SMALL = "s"


class Parcel(BaseModel):
    address: str
    size: Size = Size.SMALL
    price: Decimal = Decimal("1.10")


@dataclass(frozen=True)
class Shelf:
    row: int
    load: float = float("inf")


@dataclass
class Depot(replicated.Replicated):
    addresses: dict[str, int] = field(default_factory=lambda: {HOSTILE: 2**70 + 1, "Köln": 1, "": 0})
    days: dict[date, bytes] = field(default_factory=lambda: {date(2027, 1, 2): b"\xff"})
    last: Parcel | None = None
    parcels: dict[int, Parcel] = field(default_factory=dict)
    queue: deque[int] = field(default_factory=deque)
    shelves: set[Shelf] = field(default_factory=lambda: {Shelf(1)})

    @replicated.command
    def take(self, parcel: Parcel, count: int = 1) -> None:
        self.last = parcel
        for number in range(len(self.parcels), len(self.parcels) + count):
            self.parcels[number] = parcel
            self.queue.append(-number)

    @replicated.command
    def grow(self) -> None:
        self.addresses["huge"] = -(10**400)
        self.parcels[0].address = "x" * 2_000_000

    @replicated.command
    def announce(self, address: str) -> None:
        self._mail.enqueue(address)
        self.timers.set(Depot.announce(address), after=3600)

    @replicated.task
    @staticmethod
    def _mail(address: str) -> None:
        raise OSError(f"cannot reach {address}")


@dataclass
class BrokenDepot(Depot, name="Depot"):
    @replicated.command
    def take(self, parcel: Parcel, count: int = 1) -> None:
        raise KeyError(parcel.address)


class Archive(ReplicatedDatabase):
    migrations = {
        "table": 'CREATE TABLE "<img src=""x"">; --" ("<img>")',
        "files": "CREATE TABLE files (a, b, c, d, e, f)",
    }

    @replicated.command
    def fill(self) -> None:
        for value in (None, b"\xff", 2**63 - 1, HOSTILE, *range(20)):
            self.db.execute('INSERT INTO "<img src=""x"">; --" VALUES (?)', [value])
        for size in (2_000_000, 4_000_000, 3000):
            self.db.execute("INSERT INTO files (a, f) VALUES (zeroblob(?1), ?1)", [size])
