"""The stock of a shop: its state, a typed command, and the function with which every member applies it."""

from dataclasses import dataclass, field

import zlayer_consensus as zc


@dataclass
class Stock:
    counts: dict[str, int] = field(default_factory=dict)


@dataclass(frozen=True)
class Add(zc.Command[int]):
    item: str
    count: int


def apply(stock, command):
    total = stock.counts.get(command.item, 0) + command.count
    if total < 0:
        raise zc.DomainError("sold_out", f"there is not enough of {command.item}")
    stock.counts[command.item] = total
    return total


TYPES = zc.declare_raft_types(request=Add, client_commands=Add)
application = zc.Application(lambda: zc.FunctionStateMachine(Stock(), apply), name="stock", types=TYPES)
