"""The stock of ``stock_v2.py``, with further commands that have nested classes, enums, bytes and unions."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field
from datetime import timedelta
from decimal import Decimal

import zlayer_consensus as zc


class Size(enum.Enum):
    SMALL = "s"
    LARGE = "l"


@dataclass(frozen=True)
class Line:
    item: str
    size: Size


@dataclass(frozen=True)
class Card:
    token: bytes


@dataclass(frozen=True)
class Cash:
    amount: Decimal


@dataclass(frozen=True)
class Add:
    item: str
    count: int
    keep: int = 0


@dataclass(frozen=True)
class Order:
    lines: list[Line]
    payment: Card | Cash
    within: timedelta | None = None


@dataclass(frozen=True)
class Resize:
    size: Size


@dataclass(frozen=True)
class Audit:
    """A command that clients may not send."""


@dataclass(frozen=True)
class Count(zc.Query[int]):
    item: str


@dataclass
class Stock:
    counts: dict[str, int] = field(default_factory=dict)
    others: list[Order | Resize | Audit] = field(default_factory=list)


def apply(stock: Stock, command: Add | Order | Resize | Audit) -> int:
    if not isinstance(command, Add):
        stock.others.append(command)
        return len(stock.others)

    total = stock.counts.get(command.item, 0) + command.count
    if total < command.keep:
        raise zc.DomainError("sold_out", f"there is not enough of {command.item}")
    stock.counts[command.item] = total
    return total


application = zc.Application(
    lambda: zc.FunctionStateMachine(Stock(), apply),
    name="stock",
    types=zc.declare_raft_types(
        Add | Order | Resize | Audit, int, client_commands=Add | Order | Resize, client_queries=Count
    ),
    query=lambda stock, query: stock.counts.get(query.item, 0),
)
