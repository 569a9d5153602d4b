"""A stock whose callers share commands."""

from dataclasses import dataclass, field

import zlayer_consensus as zc


@dataclass
class Stock:
    counts: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True, slots=True)
class Add:
    item: str
    count: int


@dataclass
class SoldOut(zc.DomainError):
    item: str


@dataclass(frozen=True)
class AddMany(zc.Command[list[int | SoldOut]]):
    items: list[Add]


def add_or_refuse(stock, add):
    total = stock.counts.get(add.item, 0) + add.count
    if total < 0:
        return SoldOut(add.item)  # it is returned, and not raised
    stock.counts[add.item] = total
    return total


def apply(stock, command):
    return [add_or_refuse(stock, each) for each in command.items]


TYPES = zc.declare_raft_types(AddMany, client_commands=AddMany)
application = zc.Application(lambda: zc.FunctionStateMachine(Stock(), apply), name="stock", types=TYPES)
