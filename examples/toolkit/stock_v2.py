"""The stock of a shop, version 2: a command has a new field, and there is a query."""

from dataclasses import dataclass, field

import zlayer_consensus as zc


@dataclass
class Stock:
    counts: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Add(zc.Command[int]):
    item: str
    count: int
    keep: int = 0


@dataclass(frozen=True)
class Count(zc.Query[int]):
    item: str


def apply(stock, command):
    total = stock.counts.get(command.item, 0) + command.count
    if total < command.keep:
        raise zc.DomainError("sold_out", f"there is not enough of {command.item}")
    stock.counts[command.item] = total
    return total


def query(stock, query):
    return stock.counts.get(query.item, 0)


TYPES = zc.declare_raft_types(request=Add, client_commands=Add, client_queries=Count)
application = zc.Application(
    lambda: zc.FunctionStateMachine(Stock(), apply), name="stock", types=TYPES, query=query, version=2
)
