"""The stock of a shop, version 3: the state has a new layout, which also counts the sales."""

from dataclasses import dataclass, field

import stock_v2

import zlayer_consensus as zc


@dataclass(frozen=True, slots=True)
class Item:
    count: int = 0
    sold: int = 0


@dataclass
class Stock:
    items: dict[str, Item] = field(default_factory=dict)


@dataclass(frozen=True)
class Add(zc.Command[int]):
    item: str
    count: int
    keep: int = 0


@dataclass(frozen=True)
class Count(zc.Query[int]):
    item: str


def migrate(old, context):
    return Stock({name: Item(count) for name, count in old.counts.items()})


def apply(stock, command):
    item = stock.items.get(command.item, Item())
    total = item.count + command.count
    if total < command.keep:
        raise zc.DomainError("sold_out", f"there is not enough of {command.item}")
    stock.items[command.item] = Item(total, item.sold + max(0, -command.count))
    return total


def query(stock, query):
    return stock.items.get(query.item, Item()).count


TYPES = zc.declare_raft_types(request=Add, client_commands=Add, client_queries=Count)
application = zc.Application(
    lambda: zc.FunctionStateMachine(Stock(), apply),
    name="stock",
    types=TYPES,
    query=query,
    version=3,
    previous=stock_v2.application,
    migrate=migrate,
)
