"""The stored fields, and the changes that can be applied to them. Nothing here runs code of a class."""

from __future__ import annotations

from collections.abc import Hashable, Iterable, Iterator
from itertools import zip_longest
from typing import Any, Final, NamedTuple, TypeAlias

from ...._encoding import cbor
from ...._encoding.plain import (
    CBOR_DEPTH,
    INT_MAX,
    INT_MIN,
    MARKERS,
    Walk,
    dumps,
    has_text_keys,
    open_container,
    unwrap,
    wrap,
)
from .._index import DeclaredIndex, Entry, Lookup
from ._indexes import Indexes

Change: TypeAlias = list[Any]
"""One of the following kinds, the name of a field, and arguments; see ``docs/contrib/formats.rst``."""
SHAPE, DROP, VALUE, TABLE, PUT, DELETE, SEQUENCE, EDIT, RECORDS = range(1, 10)

Edit: TypeAlias = tuple[int, int, list[bytes]]
"""A position in a sequence, the number of items to remove there, and the items to insert."""
Table: TypeAlias = dict[Any, bytes]
"""A dict, a Counter or a set, by the results of :func:`to_key`. The items of a set are empty."""

_LENGTH_BYTES: Final = 4
_SIMPLE: Final = frozenset((str, bytes, bool, type(None)))
_MOVES_PER_ITEM: Final = 32
"""Moving so many items of a sequence takes about as long as adding one."""
BYTES_PER_ITEM: Final = 1 << 10
"""So many bytes take about as long as one more item."""
_WORK_PER_INDEX: Final = 4
"""For each of its indexes, changing an item counts as changing so many more."""
_OVERHEAD: Final = 8
"""The bytes that a key counts for in the size of a store."""


def loads(data: bytes) -> Any:
    """Return the wire form of an item, or a change."""
    return cbor.loads(data, max_depth=CBOR_DEPTH, schema=True)


def encode_change(change: Change) -> bytes:
    """Return a change with its length in front. Each is decoded by itself, so that none holds the GIL for long."""
    data = dumps(change)
    return len(data).to_bytes(_LENGTH_BYTES, "little") + data


def encode_changes(changes: Iterable[Change]) -> bytes:
    """Return encoded changes, one after the other."""
    return b"".join(map(encode_change, changes))


def decode_changes(data: bytes) -> Iterator[Change]:
    """Iterate over the changes in a result of :func:`encode_changes`.

    :raises ValueError: if the data is anything else.
    """
    end = 0
    while end < len(data):
        start = end + _LENGTH_BYTES
        end = start + int.from_bytes(data[end:start], "little")
        yield loads(data[start:end])


def is_one_change(data: bytes | bytearray) -> bool:
    """Return whether data that starts with an encoded change has all of it."""
    return len(data) >= _LENGTH_BYTES + int.from_bytes(data[:_LENGTH_BYTES], "little")


def count_items(change: Change) -> int:
    """Return the number of items in a change, as a measure of the work of applying it."""
    if change[0] == EDIT:
        edits = change[2]
        moved = 0 if _are_in_place(edits) else edits[-1][0] - edits[0][0]
        return sum(1 + len(items) for _, _, items in edits) + moved // _MOVES_PER_ITEM
    return len(change[2]) if change[0] in (PUT, DELETE) else 1


def _are_in_place(edits: list[Edit]) -> bool:
    return all(count == len(items) for _, count, items in edits)


class _Object(NamedTuple):
    """An instance of a class in a key."""

    attributes: tuple[tuple[str, Hashable], ...]


class _Encoded(NamedTuple):
    """A part of a key that has no hash as a plain value, such as a list that is the value of an enum's member."""

    data: bytes


def to_key(wire: Any) -> Any:
    """Return the key of a table for its wire form. A plain value is its own key, so 1 equals 1.0, as in Python."""
    if type(wire) not in (dict, list):
        return wire
    kind, items, _ = open_container(wire)
    if kind is tuple or kind is frozenset:
        return kind(map(to_key, items))
    if kind is dict and has_text_keys(wire):
        return _Object(tuple((name, to_key(item)) for name, item in wire.items()))
    return unwrap(wire) if issubclass(kind, Hashable) else _Encoded(dumps(wire))


def from_key(key: Any) -> Any:
    """Return the wire form of a key of a table."""
    kind = type(key)
    if kind in _SIMPLE or (kind is int and INT_MIN <= key <= INT_MAX):
        return key
    if kind is tuple:
        return {MARKERS[tuple]: list(map(from_key, key))}
    if kind is frozenset:
        return {MARKERS[frozenset]: sorted(map(from_key, key), key=dumps)}
    if kind is _Object:
        return {name: from_key(item) for name, item in key.attributes}
    return loads(key.data) if kind is _Encoded else wrap(key, 0, Walk())


class Sequence:
    """A list or a deque. It has free slots in front, so that both of its ends can change in constant time."""

    __slots__ = ("_first", "_slots", "maxlen")

    def __init__(self, items: list[bytes], maxlen: int | None = None) -> None:
        self._slots = items
        self._first = 0
        self.maxlen = maxlen

    def __len__(self) -> int:
        return len(self._slots) - self._first

    def __getitem__(self, position: int) -> bytes:
        return self._slots[self._first + position]

    def items(self) -> list[bytes]:
        """Return the items as a new list."""
        return self._slots[self._first :]

    def copy(self) -> Sequence:
        """Return a sequence that can be changed independently."""
        return Sequence(self.items(), self.maxlen)

    def edit(self, edits: list[Edit]) -> int:
        """Make edits, whose positions ascend and refer to the present items. Return the growth in bytes."""
        slots = self._slots
        first = self._first
        growth = 0
        for at, count, items in edits:
            growth += sum(map(len, items)) - sum(map(len, slots[first + at : first + at + count]))
        if _are_in_place(edits):
            for at, count, items in edits:
                slots[first + at : first + at + count] = items
            return growth
        # As one splice, since each moves all items after it.
        start = end = edits[0][0]
        joined: list[bytes] = []
        for at, count, items in edits:
            joined += slots[first + end : first + at]
            joined += items
            end = at + count
        self._splice(start, end - start, joined)
        return growth

    def _splice(self, at: int, count: int, items: list[bytes]) -> None:
        slots = self._slots
        if at > 0 or count == len(self):
            slots[self._first + at : self._first + at + count] = items
            return
        if len(items) > self._first + count:
            free = len(items) + len(self) // 4
            slots[:0] = [b""] * free
            self._first += free
        end = self._first + count
        slots[self._first : end] = [b""] * count
        self._first = end - len(items)
        slots[self._first : end] = items
        if self._first > len(self):
            del slots[: self._first]
            self._first = 0


Stored: TypeAlias = bytes | Table | Sequence


class Store:
    """The fields of a state, including those that this release does not know."""

    def __init__(self) -> None:
        self.fields: dict[str, Any] = {}
        """Each is a :data:`Stored`."""
        self.shapes: dict[str, bytes] = {}
        """The encoded shape of each field. Each change replaces the dict."""
        self._sizes: dict[str, int] = {}
        self.indexes: dict[str, Indexes] = {}
        """Those of this release, by field."""

    @property
    def size(self) -> int:
        """The approximate size in bytes."""
        return sum(self._sizes.values())

    def size_of(self, name: str) -> int:
        """Return at least the bytes of all items of a field."""
        return self._sizes.get(name, 0)

    def add_indexes(self, declared: list[DeclaredIndex]) -> None:
        """Keep indexes from now on. They have yet to be built for the present items."""
        for name in dict.fromkeys(each.field for each in declared):
            indexes = self.indexes[name] = Indexes(name, [each for each in declared if each.field == name])
            indexes.use_shape(self.shapes.get(name))
            indexes.reset(self.fields.get(name, {}))

    def find(self, lookup: Lookup) -> Iterator[Entry] | None:
        """See :meth:`Indexes.find`. None is also for an index that a subclass has overridden."""
        indexes = self.indexes.get(lookup.declared.field)
        return indexes.find(lookup) if indexes is not None and lookup.declared in indexes.declared else None

    def work_of(self, change: Change) -> int:
        """Return the work of applying a change, in items of a field without an index."""
        if change[1] not in self.indexes:
            return count_items(change)
        items = len(self.fields.get(change[1], ())) if change[0] == SHAPE else count_items(change)
        return items * (self.work_to_decode(change[1]) + _WORK_PER_INDEX * len(self.indexes[change[1]].declared))

    def work_to_decode(self, name: str) -> int:
        """Return the work of decoding an average item of a field. An index does that also to remove the item."""
        return 1 + self.size_of(name) // (len(self.fields.get(name, ())) + 1) // BYTES_PER_ITEM

    def copy(self, with_indexes: bool = True) -> Store:
        """Return a store that can be changed independently. The items are shared, since they are immutable."""
        made = Store()
        made.fields = {name: each if type(each) is bytes else each.copy() for name, each in self.fields.items()}
        made.shapes = self.shapes
        made._sizes = self._sizes.copy()
        if with_indexes:
            made.indexes = {name: each.copy() for name, each in self.indexes.items()}
        return made

    def apply(self, changes: Iterable[Change], written: set[int] | None = None) -> None:
        """Make changes in place.

        :param written: gets the parts of indexes that have new entries, for live queries.
        :raises ValueError: if one is of an unknown kind.
        """
        fields = self.fields
        sizes = self._sizes
        for kind, name, *arguments in changes:
            if name in self.indexes:
                self._update_indexes(kind, name, arguments, written)
            if kind == VALUE:
                fields[name] = arguments[0]
                sizes[name] = len(arguments[0])
            elif kind == PUT:
                sizes[name] += _put(fields[name], *arguments)
            elif kind == DELETE:
                sizes[name] -= _delete(fields[name], *arguments)
            elif kind == EDIT:
                sizes[name] += fields[name].edit(*arguments)
            elif kind == TABLE:
                fields[name] = {}
                sizes[name] = 0
            elif kind == SEQUENCE:
                fields[name] = Sequence([], *arguments)
                sizes[name] = 0
            elif kind == SHAPE:
                self.shapes = {**self.shapes, name: arguments[0]}
            elif kind == DROP:
                del fields[name], sizes[name]
                self.shapes = {other: shape for other, shape in self.shapes.items() if other != name}
            else:
                raise ValueError(f"a change of the field {name} has the unknown kind {kind!r}")
        for name in self.indexes:  # only now, since items have their former type until all of a migration is applied
            if (indexes := self.indexes[name]).is_outdated:
                indexes.reset(fields[name])
                indexes.build(fields[name], len(fields[name]))

    def _update_indexes(self, kind: int, name: str, arguments: list[Any], written: set[int] | None) -> None:
        """Let the indexes follow a change that is about to be made."""
        indexes = self.indexes[name]
        if kind in (PUT, DELETE):
            for key, item in zip_longest(map(to_key, arguments[0]), arguments[1] if kind == PUT else ()):
                indexes.move(key, self.fields[name].get(key), item, written)
        elif kind == TABLE:
            indexes.reset({})
        elif kind in (SHAPE, DROP):
            indexes.use_shape(arguments[0] if kind == SHAPE else None)


def _put(table: Table, keys: list[Any], items: list[bytes]) -> int:
    growth = 0
    for wire, item in zip(keys, items, strict=True):
        key = to_key(wire)
        old = table.get(key)
        growth += len(item) + (_OVERHEAD if old is None else -len(old))
        table[key] = item
    return growth


def _delete(table: Table, keys: list[Any]) -> int:
    freed = 0
    for key in map(to_key, keys):
        # Only popitem frees the slot at the end, which each search for the last key would otherwise have to skip.
        freed += _OVERHEAD + len(table.popitem()[1] if key == next(reversed(table)) else table.pop(key))
    return freed
