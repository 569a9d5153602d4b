"""Random requests of etcd's JSON protocol.

They avoid only what ``docs/contrib/etcd.rst`` lists as a difference. A request is first built from Python's
types, and then written in one of the many ways that the protocol allows, or with a mistake.
"""

from __future__ import annotations

import json
import re
from base64 import b64encode
from collections.abc import Iterator
from random import Random
from typing import Any, Final, NamedTuple

from zlayer_consensus.contrib.kv._model import bounds, prefix_end

__all__ = ["Fields", "Requests", "first_requests"]

Fields = dict[str, Any]

# At most twelve keys: etcd uses insertion sort for so few, which leaves ties in the same order as ours.
_KEYS: Final = (b"\0", b"a", b"a\0", b"a/", b"a/1", b"a/2", b"a0", b"a\xff", b"b", b"b/\xfb\xf0", b"\xff", b"\xff\xff")
_VALUES: Final = (b"", b"\0", b"1", b"10", b"2", b"\xff\xfe", b"x" * 300)
_LEASES: Final = (1, 2, 3, 1 << 40)
_MAX_INT: Final = (1 << 63) - 1
_ORDERS: Final = ("NONE", "ASCEND", "DESCEND")
_SORT_TARGETS: Final = ("KEY", "VERSION", "CREATE", "MOD", "VALUE")
_RESULTS: Final = ("EQUAL", "GREATER", "LESS", "NOT_EQUAL")
_TARGETS: Final = ("VERSION", "CREATE", "MOD", "VALUE", "LEASE")
_OPERANDS: Final = ("version", "create_revision", "mod_revision", "value", "lease")
_FILTERS: Final = ("NOPUT", "NODELETE")
_BOUNDS: Final = ("min_mod_revision", "max_mod_revision", "min_create_revision", "max_create_revision")
_RISKS: Final = ("", "", "", "", "", "revision", "lease", "ignore", "limits")
"""The ways in which the store may refuse a request. Each request takes one risk at most, because it is not specified
which of several errors is reported."""


class _Enum(NamedTuple):
    name: str
    number: int


_MISTAKES: Final[dict[type, tuple[object, ...]]] = {
    bytes: ("YQ", "YQ=", "a b=", "-_8=", "é", 5, True, {}),
    int: (
        5.0,
        1.5,
        "5.0",
        "1e3",
        "",
        "five",
        "0x5",
        "+5",
        "05",
        "1_0",
        "٥",
        1 << 63,
        str(-1 - (1 << 63)),
        True,
        [],
        {},
    ),
    bool: ("true", 1, 0, "", [], {}),
    _Enum: ("UNKNOWN", "ascend", "", 1.5, 1 << 31, True, [], {}),
    list: ("", 5, True, {}),
    dict: ("", 5, True, []),
}


class _Changed(NamedTuple):
    """The keys that a branch of a transaction may put, and those that it may delete."""

    put: set[bytes]
    deleted: set[bytes]


class Requests:
    """Makes requests that fit the state of the store, which the caller keeps up to date in the attributes."""

    def __init__(self, seed: int) -> None:
        self.random = Random(seed)
        self.revision = 1
        self.compacted = 0
        self.leases: list[int] = []
        self._risk = ""

    def next(self) -> tuple[str, Fields]:
        """Return the path below ``/v3`` and the fields of a request."""
        self._risk = self.random.choice(_RISKS)
        nothing = _Changed(set(), set())
        kinds = (
            (25, "kv/range", self._range),
            (20, "kv/put", lambda: self._put(self._key())),
            (4, "kv/deleterange", self._delete),
            (30, "kv/txn", lambda: self._txn(nothing, 0)),
            (0.7, "kv/compaction", lambda: {"revision": self._any_revision(), **self._flags("physical")}),
            (3, "lease/grant", self._grant),
            (2, "lease/revoke", lambda: {"ID": self._any_lease()}),
            (2, "lease/keepalive", lambda: {"ID": self._any_lease()}),
            (3, "lease/timetolive", lambda: {"ID": self._any_lease(), **self._flags("keys")}),
            (1, "lease/leases", dict),
            (4, "watch", lambda: {"create_request": self._watch()}),
        )
        [(_, path, make)] = self.random.choices(kinds, [weight for weight, _, _ in kinds])
        return path, make()

    # How a request is written

    def url(self, path: str) -> str:
        """Return one of the full paths of an endpoint."""
        if path in ("lease/revoke", "lease/timetolive", "lease/leases") and self._chance(0.5):
            path = f"kv/{path}"
        return f"/v3beta/{path}" if self._chance(0.1) else f"/v3/{path}"

    def body(self, fields: Fields) -> str:
        """Return the JSON of a request."""
        return json.dumps(self._write(fields)) if fields or self._chance(0.5) else ""

    def malformed_body(self, fields: Fields) -> str:
        """Return the JSON of a request with one mistake."""
        positions = list(_field_positions(fields))
        if not positions or self._chance(0.1):
            return self.random.choice(
                ("{", "[]", "5", '"a"', "key=a", '{"key":}', json.dumps(self._write(fields))[:-1])
            )
        holder, name = self.random.choice(positions)
        original = holder[name]
        holder[name] = (self.random.choice(_MISTAKES[type(original)]),)
        try:
            return self.body(fields)
        finally:
            holder[name] = original

    def _write(self, value: object) -> object:
        match value:
            case _Enum():
                return value.name if value.name and self._chance(0.7) else value.number
            case tuple():  # a mistake
                return value[0]
            case bytes():
                return b64encode(value).decode()
            case bool():
                return value
            case int():
                return str(value) if self._chance(0.5) else value
            case list():
                return [self._write(each) for each in value]
        assert isinstance(value, dict)
        items = [(_camel_case(name) if self._chance(0.2) else name, self._write(each)) for name, each in value.items()]
        if self._chance(0.03):
            items.append(("unknown", self.random.choice((1, None, [{}]))))
        if self._chance(0.05):
            absent = [name for name in ("range_end", "limit", "prev_kv", "failure", "filters") if name not in value]
            items.append((self.random.choice(absent), None))
        self.random.shuffle(items)
        return dict(items)

    # Parts of requests

    def _chance(self, probability: float) -> bool:
        return self.random.random() < probability

    def _takes(self, risk: str, probability: float = 0.3) -> bool:
        return self._risk == risk and self._chance(probability)

    def _flags(self, *names: str, probability: float = 0.4) -> Fields:
        return {name: self._chance(0.8) for name in names if self._chance(probability)}

    def _enum(self, names: tuple[str, ...]) -> _Enum:
        number = self.random.randrange(len(names))
        return _Enum(names[number], number)

    def _key(self) -> bytes:
        return b"" if self._takes("limits", 0.05) else self.random.choice(_KEYS)

    def _keys(self, single: float) -> Fields:
        """Return a range, or with the given probability a single key."""
        key = self._key()
        if self._chance(single):
            return {"key": key} if self._chance(0.9) else {"key": key, "range_end": b""}
        if self._chance(0.2):
            return {"key": b"\0", "range_end": b"\0"}
        return {"key": key, "range_end": self.random.choice((b"\0", prefix_end(key), self.random.choice(_KEYS)))}

    def _kept_revision(self) -> int:
        oldest = max(1, self.compacted)
        recent = max(oldest, self.revision - self.random.randrange(12))
        return self.random.choice((oldest, self.random.randint(oldest, self.revision), recent, recent))

    def _any_revision(self) -> int:
        edges = (0, -1, 1, self.compacted - 1, self.compacted, self.revision + 1, self.revision + 2, _MAX_INT)
        return self.random.choice(edges) if self._chance(0.4) else self._kept_revision()

    def _any_lease(self) -> int:
        return self.random.choice(self.leases if self.leases and self._chance(0.6) else (*_LEASES, 0, -1))

    # Requests

    def _range(self, *, in_txn: bool = False) -> Fields:
        fields = self._keys(0.25) | self._flags("serializable", "keys_only", "count_only", probability=0.15)
        if self._takes("revision", 0.7):
            revision = self._any_revision()
            fields["revision"] = max(0, revision) if in_txn else revision  # etcd treats -1 as compacted there
        elif self._chance(0.3):
            fields["revision"] = self._kept_revision()
        for name in _BOUNDS:
            if self._chance(0.12):
                fields[name] = self._any_revision()
        if self._chance(0.5):
            fields["sort_order"] = self._enum(_ORDERS)
        if self._chance(0.5):
            fields["sort_target"] = self._enum(_SORT_TARGETS)
        order, target = (fields[name].number if name in fields else 0 for name in ("sort_order", "sort_target"))
        # With a target and no order, etcd applies the limit before it sorts.
        if self._chance(0.5) and (order or not target):
            fields["limit"] = self.random.choice((-1, 0, 1, 1, 2, 3, 5, 12, _MAX_INT))
        return fields

    def _put(self, key: bytes) -> Fields:
        fields = {"key": key, **self._flags("prev_kv")}
        if self._risk == "ignore":
            fields |= self._flags("ignore_value", "ignore_lease")
        if self._chance(0.1 if fields.get("ignore_value") else 0.95):
            fields["value"] = self.random.choice(_VALUES)
        if self._takes("lease", 0.5):
            fields["lease"] = self._any_lease()
        elif self.leases and self._chance(0.1 if fields.get("ignore_lease") else 0.3):
            fields["lease"] = self.random.choice(self.leases)
        return fields

    def _delete(self) -> Fields:
        return self._keys(0.8) | self._flags("prev_kv")

    def _compare(self) -> Fields:
        target = self._enum(_TARGETS)
        fields = self._keys(0.7)
        if target.number or self._chance(0.5):
            fields["target"] = target
        if self._chance(0.8):
            fields["result"] = self._enum(_RESULTS)
        # Sometimes the operand is missing, or is that of another target.
        operand = _OPERANDS[target.number] if self._chance(0.9) else self.random.choice(_OPERANDS)
        if operand == "value":
            fields[operand] = self.random.choice(_VALUES)
        elif operand == "lease":
            fields[operand] = self._any_lease()
        elif self._chance(0.9):
            fields[operand] = self.random.randint(-1, 4) if operand == "version" else self._any_revision()
        return fields

    def _txn(self, changed: _Changed, depth: int) -> Fields:
        """Return a transaction that changes no key twice, unless it takes that risk; add its keys to ``changed``."""
        fields: Fields = {"compare": [self._compare() for _ in range(self.random.choice((0, 1, 1, 1, 2, 3)))]}
        branches = {name: _Changed(set(changed.put), set(changed.deleted)) for name in ("success", "failure")}
        for name, own in branches.items():
            operations = (self._operation(own, depth) for _ in range(self.random.randrange(5)))
            fields[name] = [each for each in operations if each]
            if not depth and own.put and self._takes("limits"):
                fields[name].append(self._conflict(self.random.choice(sorted(own.put))))
            changed.put.update(own.put)
            changed.deleted.update(own.deleted)
        if not depth and self._takes("limits", 0.1):
            name = self.random.choice(list(fields))
            filler = {"key": b"a"} if name == "compare" else {"request_range": {"key": b"a"}}
            # etcd has lower limits for nested transactions.
            is_nested = any("request_txn" in each for each in fields["success"] + fields["failure"])
            count = 129 if is_nested else self.random.choice((128, 129))
            fields[name] += [dict(filler) for _ in range(count - len(fields[name]))]
        return {name: items for name, items in fields.items() if items or self._chance(0.5)}

    def _operation(self, changed: _Changed, depth: int) -> Fields | None:
        kind = self.random.random()
        if kind < 0.35:
            key = self._key()
            if key in changed.put or key in changed.deleted:
                return None
            changed.put.add(key)
            return {"request_put": self._put(key)}
        if kind < 0.5:
            delete = self._delete()
            start, end = bounds(delete["key"], delete.get("range_end", b""))
            keys = {key for key in _KEYS if start <= key and (end is None or key < end)}
            if keys & changed.put:
                return None
            changed.deleted.update(keys)
            return {"request_delete_range": delete}
        if kind < 0.65 and depth < 3:
            return {"request_txn": self._txn(changed, depth + 1)}
        return {"request_range": self._range(in_txn=True)}

    def _conflict(self, key: bytes) -> Fields:
        """Return an operation that changes a key a second time. etcd misses open-ended and nested deletions."""
        put = {"request_put": {"key": key}}
        return self.random.choice(
            (
                put,
                {"request_txn": {"failure": [put]}},
                {"request_delete_range": {"key": key}},
                {"request_delete_range": {"key": b"\0", "range_end": key + b"\0"}},
            )
        )

    def _grant(self) -> Fields:
        fields = {"TTL": self.random.choice((-1, 0, 1, 2, 9_000_000_001) if self._chance(0.2) else (90_000, 9 * 10**9))}
        if len(self.leases) > 5 or self._chance(0.8):
            fields["ID"] = self.random.choice(_LEASES)
        return fields

    def _watch(self) -> Fields:
        fields = self._keys(0.3) | self._flags("prev_kv") | self._flags("fragment", "progress_notify", probability=0.1)
        if self._chance(0.8):
            fields["start_revision"] = self._any_revision() if self._chance(0.5) else self._kept_revision()
        if self._chance(0.4):
            fields["filters"] = [self._enum(_FILTERS) for _ in range(self.random.choice((0, 1, 1, 1, 2)))]
        if self._chance(0.2):
            fields["watch_id"] = self.random.choice((0, 7, _MAX_INT))
        return fields


def first_requests() -> Iterator[tuple[str, Fields]]:
    """Yield the requests for an empty store, with more keys than one page of a range has. They leave no key behind."""
    yield "watch", {"create_request": {"key": b"", "range_end": b"\0", "start_revision": 1}}
    for first in range(0, 1280, 128):
        pairs = [(b"large/%d" % number, b"%d" % (number * 7919 % 1283)) for number in range(first, first + 128)]
        yield "kv/txn", {"success": [{"request_put": {"key": key, "value": value}} for key, value in pairs]}
    keys = {"key": b"large/", "range_end": b"large0"}
    for limit in (0, 1000, 1001):
        for order, target in ((0, 0), (2, 0), (1, 4), (2, 4)):
            yield "kv/range", {**keys, "limit": limit, "sort_order": _Enum("", order), "sort_target": _Enum("", target)}
    yield "kv/range", {**keys, "revision": 10, "min_mod_revision": 3, "keys_only": True}
    yield "kv/txn", {"success": [{"request_range": keys}]}
    yield "kv/deleterange", {**keys, "prev_kv": True}
    # In the history, these keys would count towards the budget of later transactions.
    yield "kv/put", {"key": b"a"}
    yield "kv/compaction", {"revision": 13}


def _field_positions(value: object) -> Iterator[tuple[Fields, str]]:
    """Yield each field at any depth, as the dictionary that contains it and its name."""
    if isinstance(value, dict):
        for name, each in value.items():
            yield value, name
            yield from _field_positions(each)
    elif isinstance(value, list):
        for each in value:
            yield from _field_positions(each)


def _camel_case(name: str) -> str:
    return re.sub(r"_(.)", lambda match: match[1].upper(), name)
