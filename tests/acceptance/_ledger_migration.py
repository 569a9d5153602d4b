"""Version 2 of the state machine in ``_ledger_machine``, which is its ``previous`` copy.

Only the current version of the package runs it, so the toolkit and the application are upgraded at once.
"""

from __future__ import annotations

from dataclasses import dataclass
from ipaddress import IPv4Address
from typing import TYPE_CHECKING, Any

import zlayer_consensus as zc

if TYPE_CHECKING or __package__:
    from . import _ledger_machine
    from ._ledger_models import Entry
else:  # this is the copy
    import _ledger_machine
    from _ledger_models import Entry


@dataclass(frozen=True)
class Receipt:
    source: IPv4Address
    set_fields: list[str]
    weight: int = 1
    number: int = 0


@dataclass(frozen=True)
class Append(zc.Command[Receipt]):
    entry: Entry
    source: IPv4Address
    weight: int = 1
    is_urgent: bool = False


@dataclass(frozen=True)
class Items(zc.Query[tuple[int, list[str]]]):
    limit: int = 2


@dataclass
class Forbidden(zc.DomainError):
    item: str


def _migrate(book: _ledger_machine.Book, context: object) -> dict[int, str]:
    return dict(enumerate(book.items))


def _apply(items: dict[int, str], command: Append) -> Receipt:
    item = command.entry.item
    if item.endswith("!"):
        raise Forbidden(item)
    items[len(items)] = item
    return Receipt(command.source, sorted(command.entry.model_fields_set), command.weight, len(items))


application: zc.Application[Any, Any, Any] = zc.Application(
    lambda: zc.FunctionStateMachine({}, _apply, state_type=dict[int, str]),
    name="machine",
    types=zc.declare_raft_types(
        Append,
        client_commands=Append,
        client_queries=Items,
        conversions={IPv4Address: (str, IPv4Address)},
        refusals=Forbidden,
    ),
    query=lambda items, query: (len(items), list(items.values())[: query.limit]),
    version=2,
    previous=_ledger_machine.application,
    migrate=_migrate,
)
