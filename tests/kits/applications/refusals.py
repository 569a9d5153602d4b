"""Refusals of every form, and a state machine that raises each on request."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, make_dataclass
from datetime import date
from decimal import Decimal
from enum import Enum
from typing import Any, NamedTuple

import attrs

import zlayer_consensus as zc


class Size(Enum):
    LARGE = "large"


@dataclass(frozen=True)
class Offer:
    size: Size
    price: Decimal


class Closed(zc.DomainError):
    pass


class ClosedToday(Closed):
    """Only its base is declared."""


@dataclass
class SoldOut(zc.DomainError):
    item: str

    @property
    def hint(self) -> str:
        return f"ask for {self.item} tomorrow"

    def __str__(self) -> str:
        return f"{self.item} is sold out"


@dataclass(slots=True, kw_only=True)
class Replaced(SoldOut):
    offers: tuple[Offer, ...] = ()


def from_dozens(dozens: int) -> int:
    return dozens * 12


@attrs.define
class TooMany(zc.DomainError):
    _most: int = attrs.field(converter=from_dozens)


@dataclass
class Late(zc.DomainError):
    days: int
    message: str = "it is late"


@dataclass
class Explained(zc.DomainError):
    item: str

    def __post_init__(self) -> None:
        super().__init__(f"there is no {self.item}")


@dataclass
class Booked(zc.DomainError):
    until: date
    seats: frozenset[int]
    prices: dict[Size, Decimal]
    offer: Offer | None


class OwnConstructor(zc.DomainError):
    def __init__(self, item: str) -> None:
        super().__init__(f"no {item} is left")
        self.item = item


class Orders:
    class Closed(zc.DomainError):
        """It has the name of a declared class."""


def changed(error: zc.DomainError, **attributes: object) -> zc.DomainError:
    vars(error).update(attributes)
    return error


OFFERS = (Offer(Size.LARGE, Decimal("1.10")),)
ERRORS: dict[str, Callable[[], zc.DomainError]] = {
    "message": lambda: Closed("we open at nine"),
    "dataclass": lambda: SoldOut("pear"),
    "inherited": lambda: Replaced("pear", offers=OFFERS),
    "attrs": lambda: TooMany(2),
    "message field": lambda: Late(2, "two days late"),
    "post_init": lambda: Explained("pear"),
    "containers": lambda: Booked(date(2027, 1, 4), frozenset({7}), {Size.LARGE: Decimal(2)}, None),
    "namesake": lambda: Orders.Closed("all orders are closed"),
    "wrong type": lambda: changed(SoldOut("pear"), item=7),
    "nested wrong type": lambda: Replaced("pear", offers=(Offer(Size.LARGE, 1.1),)),  # type: ignore[arg-type]
    "attribute": lambda: changed(SoldOut("pear"), shelf=3),
    "attribute without fields": lambda: changed(Closed("we open at nine"), until=9),
    "two texts": lambda: Closed("closed", "we open at nine"),
    "assigned reason": lambda: changed(Closed("we open at nine"), reason="closed"),
    "derived": lambda: ClosedToday("it is Sunday"),
    "constructor": lambda: OwnConstructor("pear"),
    "plain": lambda: zc.DomainError("sold_out", "none is left", {"left": 0}),
    "telephone": lambda: zc.DomainError("call_failed", "nobody answers"),
}
DECLARED = ["message", "dataclass", "inherited", "attrs", "message field", "post_init", "containers"]
FAULTY = {
    "derived": "not declared; give declare_raft_types refusals=Closed | SoldOut | Replaced |",
    "constructor": "| Booked | OwnConstructor",
    "namesake": "another class with its name is declared",
    "wrong type": "SoldOut.item: expected str, got int",
    "nested wrong type": "Replaced.offers[0].price: expected Decimal, got float",
    "attribute": "its attribute shelf is no field",
    "attribute without fields": "its attribute until is no field",
    "two texts": "it was given a reason and a message",
    "assigned reason": "its attribute reason is not sent",
}
"""A part of the warning for each refusal that does not arrive as it was raised."""


@dataclass(frozen=True)
class Buy(zc.Command[None]):
    how: str


@dataclass(frozen=True)
class Ask(zc.Query[None]):
    how: str


@dataclass(frozen=True)
class BuyEach(zc.Command[list[int | SoldOut]]):
    items: list[str]


def apply(state: dict[str, int], call: Buy | Ask | BuyEach) -> list[int | SoldOut]:
    if isinstance(call, BuyEach):
        return [state.get(item) or SoldOut(item) for item in call.items]
    raise ERRORS[call.how]()


def shop(refusals: Any) -> zc.Application[Any, Any, Any]:
    types = zc.declare_raft_types(Buy | BuyEach, client_commands=Buy | BuyEach, client_queries=Ask, refusals=refusals)
    return zc.Application(lambda: zc.FunctionStateMachine({"fig": 3}, apply), name="shop", types=types, query=apply)


SHOP = shop(Closed | SoldOut | Replaced | TooMany | Late | Explained | Booked)


def with_field(kind: object, name: str = "value") -> type:
    return make_dataclass("Odd", [(name, kind)], bases=(zc.DomainError,))


class Seat(NamedTuple):
    row: int
