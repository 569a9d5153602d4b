"""Random lookups find what filtering and sorting in plain Python does, and no live query misses a write."""

from __future__ import annotations

from copy import deepcopy
from dataclasses import dataclass, field, make_dataclass
from enum import Enum
from functools import cache, partial
from math import inf, isnan, nan
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

import zlayer_consensus as zc
from zlayer_consensus._calls.read_sets import EVERYTHING, ReadSet
from zlayer_consensus.contrib import _ordered_map, replicated
from zlayer_consensus.contrib.replicated._fields import _changes, _machine

from ._kit import Member, Scripted, execute


class Side(Enum):
    LEFT = "l"
    RIGHT = "r"

    def __repr__(self) -> str:
        return str(self)


_RANKS = [None, nan, -inf, -1.5, 0, -0.0, 1, 1.0, 10, 2**70, "", "a", "a\0", "ab"]
_VALUES: dict[str, list[Any]] = {"room": [0, 1, 2], "rank": _RANKS, "id": list(range(-2, 12)), "side": list(Side)}
_KEYS = {"cards": ["id"], "pairs": ["side", "id"]}
_INDEXES = {
    "by_id": ("cards",),
    "by_room": ("cards", "room"),
    "by_rank": ("cards", "rank"),
    "by_both": ("cards", "room", "rank"),
    "by_pair": ("pairs",),
    "pairs_by_rank": ("pairs", "rank"),
}
_WRITES = {
    "{items}[{key}] = self.CARD(room={room}, rank={rank}, text=0)": 60,
    "{items}.pop({key}, None)": 15,
    "if {key} in {items}: {items}[{key}].room = {room}": 15,
    "if {key} in {items}: {items}[{key}].text += 1": 10,
    "if {key} in {items}: {items}[{key}] = {items}.pop({key})": 5,
    "{items} = {{k: v for k, v in reversed({items}.items()) if k != {key}}}": 2,
    "self.cards, self.spare = self.spare, self.cards": 1,
    "{items}.clear()": 1,
}


def _rotate(data: dict[str, Any]) -> None:
    for card in data["cards"].values():
        card["room"] = (card["room"] + 1) % 3


@cache
def _release(migrations: int, has_indexes: bool) -> Any:
    """Every second migration records other defaults."""
    turn = migrations // 2
    card: Any = make_dataclass(
        "Card", [("room", int, turn % 3), ("rank", float | str | None, [None, "a"][turn % 2]), ("text", int, 0)]
    )
    types: Any = {"cards": dict[int, card], "spare": dict[int, card], "pairs": dict[tuple[Side, int], card]}
    body = {
        "__module__": __name__,
        "__annotations__": types,
        "CARD": card,
        "migrations": dict.fromkeys(range(migrations), _rotate),
        **{name: field(default_factory=dict) for name in types},
        **{name: replicated.Index(*arguments) for name, arguments in _INDEXES.items() if has_indexes},
    }
    return dataclass(type("Board", (Scripted,), body))


def _ordered(value: Any) -> tuple[int, Any]:
    """Return the kind of a value, and what Python can compare within that."""
    if isinstance(value, Side | str):
        return 3, getattr(value, "value", value)
    return (0, 0) if value is None else (2, 0) if isnan(value) else (1, value)


class Model:
    CARD = SimpleNamespace

    def __init__(self) -> None:
        self.cards, self.spare, self.pairs = (dict[Any, Any]() for _ in range(3))
        vars(self).update({name: partial(self._find, name) for name in _INDEXES})

    def _find(self, index: str, *equal: Any, reverse: bool, limit: int | None, **bounds: Any) -> dict[Any, Any]:
        def row(*values: Any) -> list[tuple[int, Any]]:
            return [_ordered(part) for each in values for part in (each if isinstance(each, tuple) else [each])]

        (name, *attributes), n = _INDEXES[index], len(equal)
        items = getattr(self, name)
        rows = [(row(*(getattr(item, each) for each in attributes), key), key) for key, item in items.items()]
        rows = [(r, key) for r, key in sorted(rows, reverse=reverse) if r[:n] == row(*equal)]
        for which in ("start", "stop"):
            if bounds.get(which) is not None:
                bound = _ordered(bounds[which])
                rows = [(r, key) for r, key in rows if r[n][0] == bound[0] and (r[n] < bound) == (which == "stop")]
        if (after := bounds.get("after")) is not None:
            last = row(*equal, *after) if n < len(attributes) else row(*equal[: len(attributes)], after)
            rows = [(r, key) for r, key in rows if (r < last if reverse else r > last)]
        return {key: items[key] for _, key in rows[:limit]}


def _key(random: Random, name: str) -> Any:
    parts = tuple(random.choice(_VALUES[each]) for each in _KEYS[name])
    return parts if len(parts) > 1 else parts[0]


def _lookup(random: Random) -> str:
    index, (name, *attributes) = random.choice(list(_INDEXES.items()))
    columns = attributes + _KEYS[name]
    count = min(random.choice([0, 0, 1, 1, 1, 2, 3]), len(columns))
    equal = [random.choice(_VALUES[each]) for each in columns[:count]]
    options: dict[str, Any] = {"reverse": random.random() < 0.5, "limit": random.choice([None, None, None, 0, 1, 3, 5])}
    for bound in ("start", "stop"):
        if count < len(columns) and random.random() < 0.25:
            options[bound] = random.choice(_VALUES[columns[count]])
    if random.random() < 0.3:
        others, key = [random.choice(_VALUES[each]) for each in attributes[count:]], _key(random, name)
        options["after"] = (*others, key) if others else key
    return f"self.{index}(*{equal}, **{options})"


def _found(random: Random) -> str:
    return f"[(k, v.room, v.rank, v.text) for k, v in {_lookup(random)}.items()]"


def _command(random: Random, has_indexes: bool) -> str:
    lines = ["r = []"]
    for write in random.choices(list(_WRITES), list(_WRITES.values()), k=random.randint(1, 4)):
        name, rank = random.choice(list(_KEYS)), repr(random.choice(_RANKS))
        lines.append(write.format(items=f"self.{name}", key=_key(random, name), room=random.randrange(3), rank=rank))
        if has_indexes and random.random() < 0.05:
            lines.append(f"for card in {_lookup(random)}.values(): card.rank = {rank}")
        if has_indexes:
            lines.append(f"r += [{_found(random)}]")
    return "\n".join(lines)


class _Follower(Member):
    """A member with indexes, and with live queries that run again only when a write wakes them."""

    def __init__(self, migrations: int, leader: Member, random: Random) -> None:
        super().__init__(_release(migrations, True), leader, leads=False)
        self._written = {EVERYTHING}
        self._live = {f"r = {_found(random)}": ("", set[int]()) for _ in range(6)}
        self.machine.report_writes(self._written)

    def check(self, model: Model) -> None:
        for script, (_, parts) in self._live.items():
            if self._written & {EVERYTHING, *parts}:
                reads = ReadSet(float)
                self._live[script] = str(self.machine.answer(self.cls.ask(script), reads).run(str)), reads.parts
            assert self._live[script][0] == repr(execute(script, model)), script
        self._written.clear()


@pytest.mark.parametrize("seed", [0, 1, *(pytest.param(n, marks=pytest.mark.slow) for n in range(2, 8))])
def test_random_lookups_equal_plain_python_through_refusals_restores_and_deploys(seed: int, monkeypatch: Any) -> None:
    monkeypatch.setattr(_ordered_map, "_LEAF", 4)
    monkeypatch.setattr(_machine, "_INDEXED_PER_STEP", 5)
    if seed % 2:  # so that small collections take the ways of large ones
        monkeypatch.setattr(_changes, "_MAX_ITEMS", 3)
        monkeypatch.setattr(_machine, "_MANY_ITEMS", 40)
    random, model, migrations, has_indexes = Random(seed), Model(), 0, True
    leader = Member(_release(migrations, has_indexes))
    follower = _Follower(migrations, leader, random)
    for _ in range(150):
        committed, pending = deepcopy(model), []
        for _ in range(random.randint(1, 2)):
            script = _command(random, has_indexes)
            if random.random() < 0.15:
                refused = leader.evaluate(Scripted.run(f"{script}\nraise zc.DomainError('no')"))
                assert isinstance(refused.error, zc.DomainError), script
                continue
            evaluation = leader.evaluate(call := Scripted.run(script))
            assert evaluation.error is None, (script, evaluation.error)
            result = leader.definition.types.response_codec(call).decode(evaluation.result)
            assert result == repr(execute(script, model)), script
            pending.append(evaluation.changes)
        if random.random() < 0.1:  # leadership ends before they are committed
            model, pending, leader.draft = committed, [], leader.machine.draft()
        for member in (leader, follower):
            member.apply(*pending)
            member.machine.build_indexes()
        if random.random() < 0.08:
            has_indexes, is_migrating = random.random() < 0.7, random.random() < 0.6
            migrations += is_migrating
            leader = Member(_release(migrations, has_indexes), leader, leads=False)
            while leader.machine.count_unindexed():
                leader.machine.build_indexes()
            leader.lead()
            follower.apply(leader.latest)
            if is_migrating:
                _rotate({"cards": {key: vars(card) for key, card in model.cards.items()}})
        follower.check(model)
        assert follower.digest() == leader.digest()
        if random.random() < 0.06:
            follower = _Follower(migrations + random.randrange(2), leader, random)
