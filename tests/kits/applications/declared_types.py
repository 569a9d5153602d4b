"""Sample types and values for tests of declared types."""

from __future__ import annotations

import dataclasses
import datetime
import enum
import math
from collections import Counter, deque
from collections.abc import Mapping, Sequence
from decimal import Decimal
from typing import Annotated, Any, Generic, Literal, NamedTuple, NewType, TypeVar

import attrs


class Color(enum.Enum):
    RED = "r"
    BLUE = "b"


class Level(enum.IntEnum):
    LOW = 1


@attrs.frozen
class Put:
    key: bytes
    value: bytes
    tags: tuple[str, ...] = ()
    by_id: dict[int, str] = attrs.Factory(dict)


@dataclasses.dataclass
class Delete:
    key: bytes
    count: int | None = None
    color: Color = Color.RED
    level: Level = Level.LOW
    nested: Put | int | None = None
    names: set[str] = dataclasses.field(default_factory=set)
    pair: tuple[int, str] = (1, "x")
    share: float = 1.0
    extra: Any = None
    more: list[Put | Delete] = dataclasses.field(default_factory=list)


@attrs.frozen
class Done:
    revision: int
    key: str | None = None


T = TypeVar("T")


UserId = NewType("UserId", int)


class Right(enum.IntFlag):
    READ = 1
    WRITE = 2


class Mode(enum.StrEnum):
    FAST = "fast"


class Point(NamedTuple):
    x: int
    y: int = 0


@dataclasses.dataclass
class Box(Generic[T]):
    items: list[T]


@dataclasses.dataclass
class DoneBox(Box[Done]):
    pass


@attrs.define
class Private:
    _secret: int
    flag: bool = attrs.field(default=False, kw_only=True)


def holder(kind: Any, **field: Any) -> Any:
    """Return a dataclass with the one field ``x``."""
    return dataclasses.make_dataclass("Holder", [("x", kind, dataclasses.field(**field))])


KINDS_AND_VALUES: list[tuple[Any, Any]] = [
    (int, 1 << 70),
    (bool, True),
    (float, -0.0),
    (float, math.nan),
    (str | None, None),
    (Decimal | str, Decimal("1.0")),
    (Literal[1, "one"], "one"),
    (Literal[Color.BLUE], Color.BLUE),
    (Level, Level.LOW),
    (Mode, Mode.FAST),
    (Right, Right.READ | Right.WRITE),
    (UserId | None, 5),
    (Annotated[str, "a note"], "text"),
    (Point, Point(1)),
    (tuple[int, int], (1, 0)),
    (tuple[()], ()),
    (Sequence[int], (1, 2, 3)),
    (Mapping[Mode, list[int]], {Mode.FAST: [1]}),
    (dict[Literal["a b"], int], {"a b".upper().lower(): 1}),
    (dict[bytes, int], {b"t": 1}),
    (dict[str | None, int], {"z": 1, None: 2}),
    (frozenset[Done], frozenset({Done(1)})),
    (set[int], {1}),
    (list, [(1,), "plain"]),
    (deque[int], deque([1], 5)),
    (Counter[str], Counter("aab")),
    (Box[Done], Box([Done(1)])),
    (DoneBox, DoneBox([Done(1)])),
    (Private, Private(5, flag=True)),
    (Put | Done | int, Done(1)),
    (datetime.date, datetime.date(2024, 1, 1)),
    (datetime.datetime, datetime.datetime(2024, 1, 1)),
]


def record(name: str = "Hit", /, **fields: Any) -> Any:
    """Return a dataclass; a field is a type, or a type and a default."""
    declared = [(key, *each) if type(each) is tuple else (key, each) for key, each in fields.items()]
    # Without a docstring, dataclasses prints the defaults to make one, which fails for a huge integer.
    return dataclasses.make_dataclass(name, declared, namespace={"__doc__": name}, kw_only=True, frozen=True)
