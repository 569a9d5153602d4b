"""A correct shop as a state machine, into which a test can put one mistake."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Any

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application


@dataclass(frozen=True)
class Restock(zc.Command[int]):
    item: str
    count: int


@dataclass(frozen=True)
class Buy(zc.Command[int]):
    customer: str
    items: list[str]


@dataclass(frozen=True)
class Ship(zc.Command[list[str]]):
    number: int


@dataclass(frozen=True)
class Note(zc.Query[str]):
    number: int


@dataclass
class Order:
    customer: str
    items: list[str]
    note: str = ""


@dataclass
class Shop:
    stock: dict[str, int] = field(default_factory=dict)
    orders: dict[int, Order] = field(default_factory=dict)
    unshipped: dict[int, Order] = field(default_factory=dict)
    last: int = 0


COMMANDS = Restock | Buy | Ship
TYPES: Any = zc.declare_raft_types(COMMANDS, client_commands=COMMANDS, client_queries=Note)


def take_items(shop: Shop, command: Buy) -> None:
    for item in command.items:
        if shop.stock.get(item, 0) < command.items.count(item):
            raise zc.DomainError("sold_out", f"there is no {item}")
    for item in command.items:
        shop.stock[item] -= 1


def read_note(shop: Shop, query: Note) -> str:
    return shop.orders[query.number].note


def shop_with(
    *,
    take: Callable[[Shop, Buy], object] = take_items,
    note: Callable[[Shop, Order], object] = lambda _shop, _order: "",
    query: Callable[[Shop, Note], str] = read_note,
    **options: Any,
) -> zc.Application:
    """Return the shop. The options are those of ``function_application``.

    :param take: removes the items of a purchase from the stock, or refuses it.
    :param note: is called with each new order, whose note becomes the result as text.
    """

    def apply(shop: Shop, command: Restock | Buy | Ship) -> object:
        match command:
            case Restock(item, count):
                shop.stock[item] = shop.stock.get(item, 0) + count
                return shop.stock[item]
            case Buy(customer, items):
                take(shop, command)
                shop.last += 1
                order = Order(customer, list(items))
                shop.orders[shop.last] = order
                order.note = str(note(shop, order))
                return shop.last
            case Ship(number):
                if number not in shop.orders:
                    raise zc.DomainError("unknown", "there is no such order")
                shop.unshipped.pop(number, None)
                return shop.orders[number].items

    return function_application(Shop(), apply, TYPES, name="shop", query=query, **options)
