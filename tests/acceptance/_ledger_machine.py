"""The ledger as a state machine.

Several versions of the package run a copy of this file, so it imports nothing else from ``tests``.
"""

from __future__ import annotations

from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Any, ClassVar

import zlayer_consensus as zc

if TYPE_CHECKING or __package__:
    from ._ledger_models import Entry
else:  # this is the copy
    from _ledger_models import Entry


@dataclass(frozen=True)
class Receipt:
    source: IPv4Address
    set_fields: list[str]
    weight: int = 1


@dataclass(frozen=True)
class Append(zc.Command[Receipt]):
    entry: Entry
    source: IPv4Address
    weight: int = 1


@dataclass(frozen=True)
class Items(zc.Query[tuple[int, list[str]]]):
    limit: int = 1


@dataclass
class Forbidden(zc.DomainError):
    item: str


@dataclass
class Book:
    items: list[str] = field(default_factory=list)

    FORBIDDEN_ENDINGS: ClassVar = ["!"]


def apply(book: Book, command: Append, context: object) -> Receipt:
    item = command.entry.item
    if item[-1] in book.FORBIDDEN_ENDINGS:
        raise Forbidden(item)
    book.items.append(item)
    return Receipt(command.source, sorted(command.entry.model_fields_set), command.weight)


application: zc.Application[Any, Any, Any] = zc.Application(
    lambda: zc.FunctionStateMachine(Book(), apply),
    name="machine",
    types=zc.declare_raft_types(
        Append,
        client_commands=Append,
        client_queries=Items,
        conversions={IPv4Address: (str, IPv4Address)},
        refusals=Forbidden,
    ),
    query=lambda book, query: (len(book.items), book.items[: query.limit]),
)
