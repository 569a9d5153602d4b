"""A small application with declared types: a shopping basket."""

from __future__ import annotations

from dataclasses import dataclass, field

from zlayer_consensus import (
    ApplyContext,
    declare_raft_types,
)


@dataclass
class Basket:
    items: list[str] = field(default_factory=list)


@dataclass(frozen=True)
class Add:
    item: str


@dataclass(frozen=True)
class Clear:
    pass


def change(basket: Basket, command: Add | Clear, context: ApplyContext) -> int:
    basket.items = [*basket.items, command.item] if isinstance(command, Add) else []
    return len(basket.items)


TYPES = declare_raft_types(request=Add | Clear, response=int)
