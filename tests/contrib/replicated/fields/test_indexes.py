"""The declaration of an index, its order, its errors, and its cost."""

from __future__ import annotations

import decimal
from dataclasses import dataclass, field, make_dataclass
from datetime import UTC, date, datetime, time, timedelta, timezone
from decimal import Decimal
from enum import Enum, StrEnum
from math import inf
from typing import Any, Literal
from uuid import UUID
from zoneinfo import ZoneInfo

import attrs
import pytest
from pydantic import BaseModel

import zlayer_consensus as zc
from zlayer_consensus._calls.read_sets import ReadSet
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated import _index
from zlayer_consensus.contrib.replicated._fields import _indexes
from zlayer_consensus.contrib.replicated.sqlite import ReplicatedDatabase

from ._kit import CONTEXT, Member, Scripted, execute


@dataclass
class Card:
    room: int
    due: date | None = None
    state: Literal["open", "done"] = "open"
    tags: list[str] = field(default_factory=list)


@dataclass
class Board(Scripted):
    cards: dict[int, Card] = field(default_factory=dict)
    roles: dict[tuple[int, str], str] = field(default_factory=dict)
    by_room = replicated.Index(cards, "room")
    by_due = replicated.Index(cards, "state", "due")
    roles_in = replicated.Index(roles)


def _class(kind: Any, *attributes: str, **body: Any) -> Any:
    """Return a class with the field ``items``, and the index ``find`` unless the body replaces that."""
    body = {"__module__": __name__, "find": replicated.Index("items", *attributes), **body}
    body |= {"__annotations__": {"items": kind}, "items": field(default_factory=kind)}
    return dataclass(type("App", (Scripted,), body))


def _with_value(kind: Any, *more: Any, by: str = "value", **body: Any) -> Any:
    item: Any = make_dataclass("Item", [("value", kind), *more])
    return _class(dict[int, item], by, ITEM=item, **body)


_EAST, _WEST = timezone(timedelta(hours=9)), timezone(timedelta(hours=-9))
_REPEATED = datetime(2026, 10, 25, 2, 30, tzinfo=ZoneInfo("Europe/Berlin"))
_POSITIVE: list[Any] = [Decimal("1e-400"), 5e-324, Decimal("0.1"), 0.1, 1, 1.5, 9, 10, 11, 100, 2**64 - 1, 2**64, inf]
_ASCENDING: dict[Any, list[Any]] = {
    float | Decimal | None: [None, *(-each for each in reversed(_POSITIVE)), 0, *_POSITIVE],
    int: [-(10**5000), 10**5000, 10**5000 + 1],
    bool: [False, True],
    str: ["", "\0", "\0\0", "\1", "Z", "a", "a\0", "ab", "é", "\uffff", "\U0001f600"],
    bytes: [b"", b"\0", b"\0\1", b"\0\xff", b"\1", b"\xff", b"\xff\xff"],
    UUID: [UUID(int=n) for n in (0, 255, 256, 2**128 - 1)],
    date: [date.min, date(2026, 1, 1), date.max],
    timedelta: [timedelta.min, -timedelta.resolution, timedelta(), timedelta.max],
    datetime: [
        *(datetime.min.replace(tzinfo=zone) for zone in (_EAST, UTC)),
        *(_REPEATED, _REPEATED.replace(fold=1), datetime.max.replace(tzinfo=_WEST)),
    ],
}


def _as_stored(value: Any) -> Any:
    """A lookup may have a zone with changing offsets, but an item may not."""
    return datetime.fromisoformat(value.isoformat()) if isinstance(value, datetime) else value


@pytest.mark.parametrize("kind", _ASCENDING, ids=str)
def test_values_are_in_the_order_of_python_before_and_after_they_are_stored(kind: Any) -> None:
    with decimal.localcontext(decimal.Context(prec=2, traps=[decimal.FloatOperation, decimal.Inexact])):
        member = Member(_with_value(kind, VALUES=tuple(_ASCENDING[kind]), STORED=staticmethod(_as_stored)))
    keys = [-n for n in range(len(_ASCENDING[kind]))]
    lookups = "r = list(self.find())\nfor value in self.VALUES: r += self.find(value)"
    fill = "for n, value in enumerate(self.VALUES): self.items[-n] = self.ITEM(self.STORED(value))"
    assert member.run(f"{fill}\n{lookups}") == member.ask(lookups) == repr(keys * 2)


@pytest.mark.parametrize("kind", _ASCENDING, ids=str)
def test_stop_and_start_divide_all_values_at_each_of_them(kind: Any) -> None:
    cls, values = _with_value(kind), [each for each in _ASCENDING[kind] if each is not None]
    app, keys = cls(dict(enumerate(map(cls.ITEM, values)))), list(range(len(values)))
    for at, value in enumerate(values):
        assert (list(app.find(stop=value)), list(app.find(start=value))) == (keys[:at], keys[at:])


class Color(StrEnum):
    RED = "red"


@pytest.mark.parametrize(("own", "equal"), [(Decimal(5), 5), (Color.RED, "red"), ("red", Color.RED)])
def test_lookup_returns_the_own_key_of_an_item_that_was_changed_through_an_equal_one(own: Any, equal: Any) -> None:
    kind: Any = type(own)
    member = Member(_class(dict[kind, Card], "room", OWN=own, EQUAL=equal))
    member.run("self.items[self.OWN] = Card(1)")
    lookup = "r = list(self.find(2))"
    assert member.run(f"self.items[self.EQUAL].room = 2; {lookup}") == member.ask(lookup) == repr([own])


def test_whole_numbers_and_bools_are_found_only_by_values_that_can_equal_them() -> None:
    board = Board({1: Card(5)})
    assert board.by_room(5.0) == board.by_room(Decimal("5.00")) == board.by_room(start=4.5, stop=inf) == board.cards
    for value in (5.5, Decimal("5.5"), inf, Decimal("Infinity")):
        with pytest.raises(TypeError, match="room is int, and cannot equal"):
            board.by_room(value)
    with pytest.raises(TypeError, match="value is bool, and cannot equal 2"):
        _with_value(bool)().find(2)


def test_plain_instance_returns_its_own_items_and_a_bound_leaves_out_none() -> None:
    board = Board({3: Card(1, date.min), 2: Card(2), 1: Card(1)})
    assert list(board.by_room(1)) == [1, 3]
    assert board.by_room(2)[2] is board.cards[2]
    assert list(board.by_due("open", stop=date.max)) == [3]
    assert list(board.by_due("open", after=(None, 1))) == [2, 3]


class User(BaseModel):
    mail: str = ""


@pytest.mark.parametrize("decorator", [dataclass(slots=True), attrs.define])
def test_index_works_with_slots_models_and_inheritance(decorator: Any) -> None:
    @decorator
    class Users(Scripted):
        users: dict[int, User] = attrs.Factory(dict) if decorator is attrs.define else field(default_factory=dict)
        by_mail = replicated.Index(users, "mail")

    @decorator
    class More(Users):
        by_id = replicated.Index[int, User]("users")

    member = Member(More)
    member.run("self.users = {1: User(mail='a'), 2: User()}")
    assert member.ask("r = [*self.by_mail(), *self.by_id()]") == "[2, 1, 1, 2]"


@pytest.mark.parametrize(
    ("kind", "attributes", "text"),
    [
        (dict[int, Card], ["rom"], "the items have no attribute 'rom'"),
        (dict[int, Card | None], ["room"], "the items have no attribute 'room'"),
        (dict[int, Card], ["tags"], r"tags is list\[str\], whose values cannot be sorted"),
        (dict[time, Card], [], "the key is time"),
        (dict[int | None, Card], [], "the key can be None"),
        (list[Card], ["room"], "its field is no dict"),
    ],
)
def test_index_that_does_not_fit_its_field_is_refused(kind: Any, attributes: list[str], text: str) -> None:
    with pytest.raises(TypeError, match=f"App.find cannot be an index: {text}"):
        zc.Application(_class(kind, *attributes))


def test_index_with_an_annotation_or_without_a_field_is_refused() -> None:
    with pytest.raises(TypeError, match=r"Annotated\.by_id is an index.*remove its annotation"):

        class Annotated(Board):
            by_id: replicated.Index = replicated.Index("cards")

    class Tables(ReplicatedDatabase):
        find = replicated.Index("cards")

    for cls in (
        Tables,
        _class(dict[int, int], find=replicated.Index("other")),
        _class(dict[int, int], find=replicated.Index({})),
    ):
        with pytest.raises(TypeError, match="find must be a field"):
            zc.Application(cls)


@pytest.mark.parametrize(
    ("script", "text"),
    [
        ("self.by_room('5')", "Board.by_room: room is int, and cannot equal '5'"),
        ("self.by_room(None)", "cannot equal"),
        ("self.by_due('opne')", "cannot equal 'opne'"),
        ("self.by_room([5])", "cannot sort a value of type list"),
        ("self.by_room(5, 1, 1)", "too many values, since it sorts only by room, the key"),
        ("self.by_room(5, 1, start=1)", "too many values"),
        ("self.by_room(5, after='1')", "the key is int, and cannot be compared with '1'"),
        ("self.by_due('open', stop=datetime.max)", "due is .*, and cannot be compared"),
        ("self.by_room(after=5)", r"after must be the \(room, key\) of the last item"),
        ("self.by_due(after=('open', None))", r"\(state, due, key\)"),
        ("self.roles_in(5, after='anna')", "the whole key"),
        ("self.by_room(5, limit=-1)", "the limit cannot be negative"),
        ("Board.by_room(5)", "Board.by_room is an index, not a query"),
    ],
)
def test_wrong_lookup_raises_at_a_member_and_on_a_plain_instance(script: str, text: str) -> None:
    with pytest.raises((TypeError, ValueError), match=text):
        Member(Board).ask(script)
    with pytest.raises((TypeError, ValueError), match=text):
        execute(script, Board())


def test_index_on_a_new_attribute_finds_old_items_by_its_default() -> None:
    old = Member(_with_value(int))
    old.run("self.items[1] = self.ITEM(7)")
    new = Member(_with_value(int, ("level", int, 3), by="level"), old, leads=False)
    new.machine.build_indexes()
    old.run("self.items[2] = self.ITEM(8)")
    new.apply(old.latest)
    new.lead()
    assert new.run("self.items[3] = self.ITEM(9, 4); r = list(self.find(3))") == "[1, 2]"


def test_index_is_built_from_small_batches_after_a_start_and_after_a_new_shape(monkeypatch: Any) -> None:
    """One item at a time takes twice as long, and all at once take many times the memory of the field."""
    old = Member(_with_value(int, ("level", int, 3), by="level"))
    old.run("self.items.update({key: self.ITEM(key) for key in range(1000)})")
    sizes: list[int] = []

    def decoded(items: list[bytes], original: Any = _indexes._decoded) -> Any:
        sizes.append(len(items))
        return original(items)

    monkeypatch.setattr(_indexes, "_decoded", decoded)
    started = Member(old.cls, old, leads=False)
    while started.machine.count_unindexed():
        started.machine.build_indexes()
    assert sizes == [100] * 10

    migrations = {"level": lambda data: None}
    new = Member(_with_value(int, ("level", int, 4), by="level", migrations=migrations), old)
    sizes.clear()
    started.apply(new.latest)
    assert sizes == [100] * 10


def test_older_member_drops_an_index_whose_attribute_has_another_type_and_goes_on() -> None:
    old = Member(_with_value(int))
    old.run("self.items[1] = self.ITEM(7)")
    migrations = {"list": lambda data: data["items"][1].update(value=[7])}
    new = Member(_with_value(list[int], find=staticmethod(len), migrations=migrations), old)
    old.apply(new.latest)
    new.run("self.items[1].value.append(8)")
    old.apply(new.latest)
    assert old.digest() == new.digest()
    with pytest.raises(RuntimeError, match=r"cannot use App\.items"):
        old.ask("self.find(7)")

    migrations = {**migrations, "sum": lambda data: data["items"][1].update(value=15)}
    assert Member(_with_value(int, migrations=migrations), new).ask("r = list(self.find(15))") == "[1]"


def test_lookup_in_a_dropped_index_raises_although_the_field_can_be_used() -> None:
    old = Member(_with_value(Enum("Size", {"ONE": 1})))
    old.apply(Member(_with_value(Enum("Size", {"ONE": 1, "PAIR": (1, 2)}), find=staticmethod(len)), old).latest)
    assert old.ask("r = len(self.items)") == "0"
    with pytest.raises(RuntimeError, match=r"App\.find cannot sort items, which another release has changed"):
        old.ask("self.find()")


def test_page_decodes_only_its_items_and_is_woken_only_by_those_and_by_new_ones_in_its_room() -> None:
    member, reads = Member(Board), ReadSet(float)
    member.run("self.cards = {n: Card(n % 2) for n in range(100)}")
    query = member.machine.answer(Board.ask("r = list(self.by_room(1, limit=3))"), reads)
    assert (query.run(str), query.progress()) == ("[1, 3, 5]", "it has decoded 3 items of cards")
    for script, wakes in {
        "self.cards[100] = Card(0)": False,
        "self.cards[7].state = 'done'": False,
        "self.cards[5].state = 'done'": True,
        "del self.cards[1]": True,
        "self.cards[0].room = 1": True,
    }.items():
        member.machine.report_writes(written := set[int]())
        member.run(script)
        assert bool(written & reads.parts) == wakes, script


def test_large_items_leave_an_index_in_a_thread_since_they_have_to_be_decoded() -> None:
    member = Member(Board)
    for key in range(13):
        member.run(f"self.cards[{key}] = Card(0, tags=['x' * 1_000_000])")
    removal = member.evaluate(Board.run("for key in range(12): del self.cards[key]"))
    assert member.machine.apply([removal.changes], CONTEXT) is not None
    assert member.ask("r = list(self.by_room(0))") == "[12]"


def test_command_that_checks_before_each_write_does_not_sort_its_earlier_items_again(monkeypatch: Any) -> None:
    member = Member(Board)
    monkeypatch.setattr(_index, "sortable_key", lambda key: pytest.fail(f"{key} was sorted"))
    member.run("for n in range(9): self.by_room(n); self.cards[n] = Card(n); self.roles_in(n); self.roles[n, ''] = ''")
