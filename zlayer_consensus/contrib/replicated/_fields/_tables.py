"""Proxies for a dict, a Counter and a set."""

from __future__ import annotations

import operator
from collections import Counter
from collections.abc import (
    Callable,
    ItemsView,
    Iterable,
    Iterator,
    KeysView,
    Mapping,
    MutableMapping,
    MutableSet,
    ValuesView,
)
from functools import cached_property
from heapq import merge
from itertools import chain, filterfalse
from typing import Any, ClassVar, Final, Self

from ...._encoding.plain import Problem, real
from .._index import Entry, Lookup
from ._changes import deletes, puts
from ._proxy import Collection, Reader, on_copy
from ._store import TABLE, Change, Table

_ABSENT: Final[Any] = object()


class _Probe:
    """Finds the key of a dict that equals a given one. The two may differ in their type, as 1 and True do."""

    def __init__(self, key: Any) -> None:
        self.key = key

    def __hash__(self) -> int:
        return hash(self.key)

    def __eq__(self, other: object) -> bool:
        if other != self.key:
            return False
        self.key = other
        return True


class _ByObjects:
    """A table whose keys have enums or classes, by the keys of the application."""

    def __init__(self, table: Table, reader: Reader) -> None:
        self._table = table
        self._reader = reader

    def stored_key(self, key: Any) -> Any:
        """Return the key that the table has for this one, if it has any."""
        hash(key)  # a dict refuses a key that has none
        if self._reader.codec.has_exact_keys:
            try:
                return self._reader.codec.find_key(key)
            except Problem:  # it may still equal a key, as text equals a member of a StrEnum
                if key is None:
                    return _ABSENT
        return self._index.get(key, _ABSENT)

    @cached_property
    def _index(self) -> dict[Any, Any]:
        return {self._reader.key(stored): stored for stored in self._table}

    def __contains__(self, key: Any) -> bool:
        return self.stored_key(key) in self._table

    def __getitem__(self, key: Any) -> bytes:
        return self._table[self.stored_key(key)]

    def __len__(self) -> int:
        return len(self._table)

    def __iter__(self) -> Iterator[Any]:
        return map(self._reader.key, self._table)

    def __reversed__(self) -> Iterator[Any]:
        return map(self._reader.key, reversed(self._table))


class _Table(Collection):
    """The stored keys that are not gone, in their order, and then the new ones."""

    _RESIZED = "dictionary changed size during iteration"

    def _start(self, stored: Table, reader: Reader) -> None:
        self._reader = reader
        self._standard = reader.codec.standard_key
        self._base: Any = stored if reader.codec.has_plain_keys else _ByObjects(stored, reader)
        self._is_cleared = False
        self._gone: dict[Any, None] = {}
        self._used: dict[Any, Any] = {}
        """The items of stored keys that were read or assigned."""
        self._assigned: set[Any] = set()
        self._new: dict[Any, Any] = {}
        self._as_given: dict[Any, Any] = {}
        """The new keys whose times were changed to those that are stored, each with the key of the application."""
        self._resizes = 0
        self._skipped = 0
        self._remaining: dict[Any, None] | None = None
        """The stored keys that are not gone, once that is cheaper than skipping the others again and again."""

    def __len__(self) -> int:
        return len(self._base) - len(self._gone) + len(self._new)

    def __contains__(self, key: object) -> bool:
        key = self._standard(key)
        return key in self._new or (key in self._base and key not in self._gone)

    def _forwards(self) -> Iterator[Any]:
        return self._unless_resized(chain(self._stored_keys(iter), self._new), self._resizes)

    def _backwards(self) -> Iterator[Any]:
        return self._unless_resized(chain(reversed(self._new), self._stored_keys(reversed)), self._resizes)

    def _stored_keys(self, direction: Callable[[Any], Iterator[Any]]) -> Iterator[Any]:
        self._skipped += len(self._gone)
        if self._remaining is None and self._skipped > len(self._base):
            self._remaining = dict.fromkeys(filterfalse(self._gone.__contains__, self._base))
        if self._remaining is not None:
            return direction(self._remaining)
        return filterfalse(self._gone.__contains__, direction(self._base)) if self._gone else direction(self._base)

    def _unless_resized(self, keys: Iterator[Any], resizes: int) -> Iterator[Any]:
        for key in keys:
            if self._resizes != resizes:
                break
            yield key
        if self._resizes != resizes:
            raise RuntimeError(self._RESIZED)

    def _add(self, given: Any, item: Any) -> None:
        key = self._standard(given)
        if key is not given and key not in self._new:
            self._as_given[key] = given
        self._resizes += key not in self._new
        self._new[key] = item

    def _remove(self, key: Any) -> None:
        """Remove a key that is there."""
        key = self._standard(key)
        self._resizes += 1
        self._as_given.pop(key, None)
        if self._new.pop(key, _ABSENT) is _ABSENT:
            self._gone[key] = None
            self._used.pop(key, None)
            if self._remaining is not None:
                del self._remaining[key]

    def clear(self) -> None:
        """Remove all items, without decoding any."""
        resizes = self._resizes + bool(self)
        is_cleared = self._is_cleared or bool(self._base)
        self._start({}, self._reader)
        self._resizes = resizes
        self._is_cleared = is_cleared

    def _stored_key(self, key: Any) -> Any:
        """Return the table's own key for one that it has."""
        if not self._reader.codec.has_plain_keys:
            return self._base.stored_key(key)
        if type(key) is str or type(key) is int:
            return key
        probe = _Probe(key)
        self._base.get(probe)
        return probe.key

    def _changes(self) -> Iterator[Change]:
        codec = self._reader.codec
        if self._is_cleared or 0 < len(self._base) == len(self._gone):
            yield [TABLE, codec.name]
        elif self._gone:
            yield from deletes(codec.name, map(self._stored_key, self._gone))
        if self._used or self._new:
            yield from puts(codec.name, self._changed_items())

    def _changed_items(self) -> Iterator[tuple[Any, bytes]]:
        codec = self._reader.codec
        for key, item in list(self._used.items()):  # encoding an item that contains this collection uses more
            may_differ = not codec.is_immutable or key in self._assigned
            if may_differ:
                stored = self._base[key]
                data = codec.encode(item, key, [stored])
                if data != stored:
                    yield self._stored_key(key), data
        for key, item in self._new.items():
            stored_key = codec.encode_key(self._as_given.get(key, key))
            yield stored_key, b"" if codec.kind is set else codec.encode(item, key)


class _View:
    """What the views of a real dict have beyond the abstract ones."""

    _mapping: Any

    def __repr__(self) -> str:
        return f"dict{type(self).__name__.lower()}({list(self)!r})"  # type: ignore[call-overload]


class _Keys(_View, KeysView[Any]):
    def __iter__(self) -> Iterator[Any]:
        keys: Iterator[Any] = self._mapping._forwards()
        return keys

    def __reversed__(self) -> Iterator[Any]:
        keys: Iterator[Any] = reversed(self._mapping)
        return keys


class _Values(_View, ValuesView[Any]):
    def __iter__(self) -> Iterator[Any]:
        return map(self._mapping.get, self._mapping._forwards())

    def __reversed__(self) -> Iterator[Any]:
        return map(self._mapping.__getitem__, reversed(self._mapping))


class _Items(_View, ItemsView[Any, Any]):
    def __contains__(self, pair: Any) -> bool:  # a Counter has a count for keys that it lacks
        return isinstance(pair, tuple) and len(pair) == 2 and pair[0] in self._mapping and super().__contains__(pair)

    def __iter__(self) -> Iterator[Any]:
        return ((key, self._mapping.get(key)) for key in self._mapping._forwards())

    def __reversed__(self) -> Iterator[Any]:
        return ((key, self._mapping[key]) for key in reversed(self._mapping))


class DictField(_Table, MutableMapping[Any, Any]):
    """Stands in for a dict. Its methods are those of ``dict``."""

    _REAL: ClassVar[Any] = dict
    fromkeys = dict.fromkeys
    __reversed__ = _Table._backwards

    def __iter__(self) -> Iterator[Any]:
        self._refuse_json()
        return self._forwards()

    def _real_copy(self) -> Any:
        return dict(self.items())

    def _find(self, lookup: Lookup, stored: Iterator[Entry] | None) -> Iterable[Entry]:
        """Return the entries of a lookup, given those that the store has found, if it could."""
        if stored is None or self._is_cleared:
            return lookup.select(self)
        reader = self._reader
        used = self._used
        gone = self._gone
        if not reader.codec.has_plain_keys:
            stored = ((entry, reader.key(key)) for entry, key in stored)
        untouched = (each for each in stored if each[1] not in gone and each[1] not in used)
        # Any item that was handed out may have been changed in place.
        found = merge(untouched, lookup.select(used), lookup.select(self._new), reverse=lookup.reverse)
        return ((entry, key if key in self._new else self._own_key(key)) for entry, key in found)

    def _own_key(self, key: Any) -> Any:
        """Return a stored key as iteration does. A call may have used an equal one, such as 5 for ``Decimal(5)``."""
        if not self._reader.codec.has_plain_keys:
            return self._reader.key(self._base.stored_key(key))
        probe = _Probe(key)
        return probe.key if probe in self._base else key

    def get(self, key: Any, default: Any = None, /) -> Any:
        """Return the item of a key, or the default."""
        key = self._standard(key)
        if key in self._used:
            item = self._used[key]
        elif key in self._base and key not in self._gone:
            item = self._used[key] = self._reader.item(self._base[key], key)
        elif key in self._new:
            item = self._new[key]
        else:
            return default
        return self._reader.uses.hand_out(item)

    def __getitem__(self, key: Any) -> Any:
        item = self.get(key, _ABSENT)
        return self._missing(key) if item is _ABSENT else item

    def _missing(self, key: Any) -> Any:
        raise KeyError(key)

    def __setitem__(self, given: Any, item: Any) -> None:
        key = self._standard(given)
        self._reader.uses.assignments += 1
        if key in self._base and key not in self._gone:
            self._used[key] = item
            self._assigned.add(key)
        else:
            self._add(given, item)

    def __delitem__(self, key: Any) -> None:
        if key in self:
            self._remove(key)
        else:
            self._missing(key)

    def setdefault(self, key: Any, default: Any = None, /) -> Any:
        """Return the item of a key, after storing the default if there is none."""
        if key not in self:
            self._add(key, default)
        return self[key]

    def pop(self, key: Any, default: Any = _ABSENT, /) -> Any:
        """Remove a key, and return its item, or the default."""
        item = self.get(key, _ABSENT)
        if item is not _ABSENT:
            self._remove(key)
        elif default is _ABSENT:
            raise KeyError(key)
        return default if item is _ABSENT else item

    def popitem(self) -> tuple[Any, Any]:
        """Remove the last key, and return it with its item."""
        for key in reversed(self):
            return key, self.pop(key)
        raise KeyError("popitem(): dictionary is empty")

    def keys(self) -> KeysView[Any]:
        """Return a view of the keys."""
        return _Keys(self)

    def values(self) -> ValuesView[Any]:
        """Return a view of the items."""
        return _Values(self)

    def items(self) -> ItemsView[Any, Any]:
        """Return a view of the keys with their items."""
        return _Items(self)

    def __or__(self, other: Any) -> Any:
        return self._real_copy() | real(other)

    def __ror__(self, other: Any) -> Any:
        return other | self._real_copy()

    def __ior__(self, other: Any) -> Self:
        self.update(other)
        return self


def _in_place(operation: Callable[[Any, Any], Any]) -> Callable[..., Any]:
    """Return an operator of a Counter. Like the real one, it looks at all counts, to remove those below 1."""

    def method(self: CounterField, other: Any) -> CounterField:
        result = operation(self._real_copy(), real(other))
        for key in [key for key in self if key not in result]:
            del self[key]
        DictField.update(self, result)
        return self

    return method


def _counts_in(counts: Any) -> Iterable[tuple[Any, int]]:
    """Return keys with their counts. Elements come one by one, so that the earlier ones count if an iterator raises."""
    if isinstance(counts, Mapping):
        return real(counts).items()  # type: ignore[no-any-return]
    return () if counts is None else ((each, 1) for each in counts)


class CounterField(DictField):
    """Stands in for a Counter. Its methods are those of ``Counter``."""

    _REAL = Counter
    __hash__ = None  # type: ignore[assignment]

    def _real_copy(self) -> Any:
        return Counter(dict(self.items()))

    def _missing(self, key: Any) -> int:
        return 0

    def update(self, counts: Any = None, /, **more: int) -> None:
        """Add counts, or count elements."""
        for key, count in chain(_counts_in(counts), more.items()):
            self[key] += count

    def subtract(self, counts: Any = None, /, **more: int) -> None:
        """Subtract counts, or elements."""
        for key, count in chain(_counts_in(counts), more.items()):
            self[key] -= count

    def most_common(self, n: int | None = None) -> Any:
        """Return the keys with the highest counts."""
        return self._real_copy().most_common(n)

    def __eq__(self, other: object) -> Any:  # counts of 0 do not matter, so the lengths may differ
        return self._real_copy() == real(other)

    total, elements, __pos__, __neg__ = map(on_copy, ("total", "elements", "__pos__", "__neg__"))
    __add__, __sub__, __and__ = map(on_copy, ("__add__", "__sub__", "__and__"))
    __iadd__, __isub__, __iand__ = map(_in_place, (operator.iadd, operator.isub, operator.iand))
    __ior__ = _in_place(operator.ior)


def _for_sets(update: Callable[[SetField, Any], None]) -> Callable[..., Any]:
    """Return the operator that corresponds to a method of a set."""

    def method(self: SetField, other: Any) -> Any:
        if not isinstance(other, set | frozenset):
            return NotImplemented
        update(self, other)
        return self

    return method


@MutableSet.register  # isinstance with the aliases in typing ignores __class__
class SetField(_Table):
    """Stands in for a set. Its methods are those of ``set``."""

    _REAL = set
    _RESIZED = "Set changed size during iteration"
    __iter__ = _Table._forwards

    def _real_copy(self) -> Any:
        return set(self)

    def __contains__(self, member: object) -> bool:
        return super().__contains__(_hashable(member))

    def add(self, member: Any, /) -> None:
        """Add a member."""
        if not super().__contains__(member):
            self._add(member, None)

    def discard(self, member: Any, /) -> None:
        """Remove a member, if it is one."""
        if member in self:
            self._remove(_hashable(member))

    def remove(self, member: Any, /) -> None:
        """Remove a member."""
        if member not in self:
            raise KeyError(member)
        self.discard(member)

    def pop(self) -> Any:
        """Remove any member, and return it."""
        for member in self._backwards():
            self._remove(member)
            return member
        raise KeyError("pop from an empty set")

    def update(self, *others: Iterable[Any]) -> None:
        """Add the members of others."""
        for member in chain(*others):
            self.add(member)

    def difference_update(self, *others: Iterable[Any]) -> None:
        """Remove the members of others."""
        for member in chain(*map(real, others)):
            self.discard(member)

    def intersection_update(self, *others: Iterable[Any]) -> None:
        """Keep only what all others have, too."""
        kept = self.intersection(*others)
        self.difference_update([member for member in self if member not in kept])

    def symmetric_difference_update(self, other: Iterable[Any], /) -> None:
        """Remove the members of another that this set has, and add the rest."""
        for member in dict.fromkeys(other):
            if member in self:
                self.discard(member)
            else:
                self.add(member)

    def intersection(self, *others: Iterable[Any]) -> Any:
        """Return the members that all others have, too."""
        return {member for member in others[0] if member in self}.intersection(*others[1:]) if others else self.copy()

    def isdisjoint(self, other: Iterable[Any], /) -> bool:
        """Return whether no member of another is in this set."""
        return not any(member in self for member in other)

    def issuperset(self, other: Iterable[Any], /) -> bool:
        """Return whether all members of another are in this set."""
        return all(member in self for member in other)

    def __and__(self, other: Any) -> Any:
        return self.intersection(other) if isinstance(other, set | frozenset) else NotImplemented

    def __ge__(self, other: Any) -> Any:
        return self.issuperset(other) if isinstance(other, set | frozenset) else NotImplemented

    union, difference, issubset = map(on_copy, ("union", "difference", "issubset"))
    symmetric_difference, __or__, __sub__, __xor__ = map(
        on_copy, ("symmetric_difference", "__or__", "__sub__", "__xor__")
    )
    __ior__ = _for_sets(update)
    __isub__ = _for_sets(difference_update)
    __iand__ = _for_sets(intersection_update)
    __ixor__ = _for_sets(symmetric_difference_update)


def _hashable(member: Any) -> Any:
    """A set can be looked up in a set of frozensets."""
    return frozenset(member) if type(member) is set else member
