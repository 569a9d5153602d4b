"""The ledger as a state machine, which needs each correction that 0.9 asks for.

The former version runs the source as it was, and the current one runs it with the corrections. Several versions of the
package run a copy of this file, so it imports nothing else from ``tests``.
"""

from __future__ import annotations

import inspect
from dataclasses import dataclass, field
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Any, ClassVar

import zlayer_consensus as zc

if TYPE_CHECKING or __package__:
    from ._ledger_models import Entry
else:  # this is the copy
    from _ledger_models import Entry

IS_CORRECTED = "conversions" in inspect.signature(zc.declare_raft_types).parameters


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

    if TYPE_CHECKING or IS_CORRECTED:
        FORBIDDEN_ENDINGS: ClassVar = ["!"]
    else:
        FORBIDDEN_ENDINGS = ["!"]


def _apply(book: Book, command: Append, context: object) -> Receipt:
    item = command.entry.item
    if item[-1] in book.FORBIDDEN_ENDINGS:
        raise Forbidden(item)
    book.items.append(item)
    return Receipt(command.source, sorted(command.entry.model_fields_set), command.weight)


def _former_apply(book: Book, command: Append, context: object = None) -> Receipt:
    return _apply(book, command, context)


def _former_hooks(converter: Any) -> None:
    converter.register_unstructure_hook(IPv4Address, str)
    converter.register_structure_hook(IPv4Address, lambda text, _: IPv4Address(text))


_CORRECTED: dict[str, Any] = {"conversions": {IPv4Address: (str, IPv4Address)}, "refusals": Forbidden}
_FORMER: dict[str, Any] = {"configure": _former_hooks}

application: zc.Application[Any, Any, Any] = zc.Application(
    lambda: zc.FunctionStateMachine(Book(), _apply if IS_CORRECTED else _former_apply),
    name="machine",
    types=zc.declare_raft_types(
        Append, client_commands=Append, client_queries=Items, **(_CORRECTED if IS_CORRECTED else _FORMER)
    ),
    query=lambda book, query: (len(book.items), book.items[: query.limit]),
)
