"""The values of calls and states. A seed decides their contents, so each process can draw the same ones."""

from __future__ import annotations

import datetime as dt
import enum
import string
from collections.abc import Callable
from dataclasses import dataclass, field
from decimal import Decimal
from functools import lru_cache
from random import Random
from typing import Any, NamedTuple
from uuid import UUID

import attrs
import pydantic


@dataclass
class Item:
    name: str
    count: int
    price: float


@dataclass
class CheckedItem(Item):
    def __post_init__(self) -> None:
        if self.count < 0:
            raise ValueError("the count is negative")


@attrs.define
class AttrsItem:
    name: str
    count: int
    price: float


class ModelItem(pydantic.BaseModel):
    name: str
    count: int
    price: float = 0.0


class Colour(enum.Enum):
    RED = "red"
    BLUE = "blue"


@dataclass
class Payment:
    id: UUID
    at: dt.datetime
    amount: Decimal
    colour: Colour


@dataclass
class Order:
    number: int
    lines: list[Item]
    tags: list[str] = field(default_factory=list)
    note: str | None = None


@dataclass
class Chain:
    below: Chain | None
    numbers: list[int]

    def __post_init__(self) -> None:
        if len(self.numbers) > 1_000_000:
            raise ValueError("there are too many numbers")


class _Draw(Random):
    """Draws scalars. The seed also decides how large they typically are, and whether all text is ASCII."""

    def __init__(self, seed: int) -> None:
        super().__init__(seed)
        self._bits = self.choice((8, 16, 32, 60))
        self._length = self.choice((6, 12, 40))
        self._letters = string.ascii_lowercase + self.choice(("", "", "äé"))

    def number(self) -> int:
        return self.getrandbits(self._bits)

    def text(self) -> str:
        return "".join(self.choices(self._letters, k=self._length))

    def item(self, kind: Callable[..., Any] = Item) -> Any:
        return kind(name=self.text(), count=self.number(), price=self.random())

    def payment(self) -> Payment:
        at = dt.datetime.fromtimestamp(self.getrandbits(31), dt.UTC)
        return Payment(UUID(int=self.getrandbits(128)), at, Decimal(self.number()) / 100, self.choice(list(Colour)))

    def order(self) -> Order:
        return Order(self.number(), [self.item() for _ in range(self.randint(1, 4))], [self.text()])

    def chain(self, size: int) -> Chain:
        chain = Chain(None, [self.number() for _ in range(size)])
        for _ in range(self.randint(10, 30)):
            chain = Chain(chain, [])
        return chain


class Shape(NamedTuple):
    """A kind of value: its declared type, and the function that makes one of a size."""

    kind: Any
    make: Callable[[_Draw, int], Any]


def _list_of(kind: Any, make: Callable[[_Draw], Any]) -> Shape:
    return Shape(list[kind], lambda draw, size: [make(draw) for _ in range(size)])


def _dict_of(kind: Any, make: Callable[[_Draw], Any]) -> Shape:
    return Shape(dict[str, kind], lambda draw, size: {f"{draw.text()}{at}": make(draw) for at in range(size)})


SHAPES = {
    "x 100 bytes": Shape(bytes, lambda draw, size: draw.randbytes(100 * size)),
    "x 10 words": Shape(str, lambda draw, size: " ".join([draw.text()] * 10 * size)),
    "ints": _list_of(int, _Draw.number),
    "floats": _list_of(float, _Draw.random),
    "ints by key": _dict_of(int, _Draw.number),
    "plain dicts": _list_of(Any, lambda draw: draw.item(dict)),
    "dataclasses by key": _dict_of(Item, _Draw.item),
    "with __post_init__": _list_of(CheckedItem, lambda draw: draw.item(CheckedItem)),
    "attrs": _list_of(AttrsItem, lambda draw: draw.item(AttrsItem)),
    "pydantic": _list_of(ModelItem, lambda draw: draw.item(ModelItem)),
    "UUID, time, Decimal": _list_of(Payment, _Draw.payment),
    "nested dataclasses": _list_of(Order, _Draw.order),
    "ints deep in __post_init__": Shape(Chain, _Draw.chain),
}
"""By their names in the report, which follow a size."""


@lru_cache(2)  # so that drawing is not measured
def value_of(shape: str, size: int, seed: int) -> Any:
    """Return a value, which must not be changed."""
    return SHAPES[shape].make(_Draw(seed), size)
