"""Finds the changes that turn one stored value into another, and describes changes for people."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator
from itertools import compress, count
from operator import ne
from typing import Any, Final, TypeVar

from ...._encoding.plain import Problem, unwrap
from ._store import (
    DELETE,
    DROP,
    EDIT,
    PUT,
    SEQUENCE,
    SHAPE,
    TABLE,
    VALUE,
    Change,
    Edit,
    Sequence,
    Stored,
    Table,
    decode_changes,
    from_key,
    loads,
    to_key,
)

T = TypeVar("T")

# A change ends when it has reached one of these limits, so that it is decoded and applied in about a millisecond.
_MAX_ITEMS = 1000
_MAX_BYTES = 128 << 10

_KEY_BYTES: Final = 16
"""What a key is assumed to take in a change, unless it is text or bytes."""
_SHOWN: Final = 200


def batches(items: Iterable[T], size_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Split items into lists that are small enough for one change."""
    batch: list[T] = []
    size = 0
    for item in items:
        batch.append(item)
        size += size_of(item)
        if size >= _MAX_BYTES or len(batch) == _MAX_ITEMS:
            yield batch
            batch = []
            size = 0
    if batch:
        yield batch


def _key_size(key: Any) -> int:
    return len(key) if type(key) is str or type(key) is bytes else _KEY_BYTES


def pair_size(pair: tuple[Any, bytes]) -> int:
    """Return the approximate bytes of a key and its item."""
    return _key_size(pair[0]) + len(pair[1])


def puts(name: str, pairs: Iterable[tuple[Any, bytes]]) -> Iterator[Change]:
    """Yield the changes that add or replace items of a table."""
    keys = []
    items = []
    size = 0
    for key, item in pairs:  # not with batches, since nearly every command comes here
        keys.append(from_key(key))
        items.append(item)
        size += _key_size(key) + len(item)
        if size >= _MAX_BYTES or len(keys) == _MAX_ITEMS:
            yield [PUT, name, keys, items]
            keys = []
            items = []
            size = 0
    if keys:
        yield [PUT, name, keys, items]


def merged(changes: Iterable[Change]) -> Iterator[Change]:
    """Yield fewer changes with the same effect. Of values, and of consecutive puts of an item, the last is left."""
    by_field: dict[str, list[Change | Table]] = {}
    for change in changes:
        own = by_field.setdefault(change[1], [])
        if change[0] == VALUE:
            own[:] = [change]
        elif change[0] != PUT:
            own.append(change)
        else:
            items = own[-1] if own else None
            if not isinstance(items, dict):
                items = {}
                own.append(items)
            items.update(zip(map(to_key, change[2]), change[3], strict=True))
    for name, own in by_field.items():
        for each in own:
            yield from puts(name, each.items()) if isinstance(each, dict) else [each]


def deletes(name: str, keys: Iterable[Any]) -> Iterator[Change]:
    """Yield the changes that remove items of a table."""
    for batch in batches(keys, _key_size):
        yield [DELETE, name, list(map(from_key, batch))]


def edits(name: str, wanted: Iterable[Edit]) -> Iterator[Change]:
    """Yield the changes that edit a sequence. The positions ascend, and refer to the items before the first edit."""
    batch: list[Edit] = []
    size = items_in_batch = shift = growth = 0
    for start, length, inserted in wanted:
        at = start
        removed = length
        for items in batches(inserted, len) if inserted else [inserted]:
            batch.append((at + shift, removed, items))
            growth += len(items) - removed
            size += sum(map(len, items))
            items_in_batch += len(items) or 1
            at = at + removed
            removed = 0
            if size >= _MAX_BYTES or items_in_batch >= _MAX_ITEMS:
                yield [EDIT, name, batch]
                batch = []
                shift = shift + growth
                size = items_in_batch = growth = 0
    if batch:
        yield [EDIT, name, batch]


def replacement(name: str, old: Stored | None, new: Stored) -> Iterator[Change]:
    """Yield the changes that replace the value of a field. They keep what the two have in common."""
    if isinstance(new, bytes):
        if new != old:
            yield [VALUE, name, new]
    elif isinstance(new, dict):
        yield from _table_replacement(name, old, new)
    elif isinstance(old, Sequence) and old.maxlen == new.maxlen and (new or not old):
        yield from edits(name, _differences(old.items(), new.items()))
    else:
        yield [SEQUENCE, name, new.maxlen]
        yield from edits(name, [(0, 0, new.items())] if new else [])


def _table_replacement(name: str, old: Stored | None, new: Table) -> Iterator[Change]:
    if isinstance(old, dict):
        kept = _kept_start(old, new)
        if (len(old) - len(kept)) * _KEY_BYTES <= sum(map(pair_size, kept.items())):
            yield from deletes(name, (key for key in old if key not in kept))
            yield from puts(name, (pair for pair in new.items() if kept.get(pair[0]) != pair[1]))
            return
    yield [TABLE, name]
    yield from puts(name, new.items())


def _kept_start(old: Table, new: Table) -> Table:
    """Return the old items of the longest start of ``new`` whose keys are in their old order."""
    kept = {}
    rest = iter(old)
    for key in new:
        # Equal keys can still be told apart, such as 1 and 1.0.
        if key not in old or not any(each == key and key_text(each) == key_text(key) for each in rest):
            break
        kept[key] = old[key]
    return kept


def key_text(key: Any) -> str:
    """Return a text that identifies a key, and is the same in every process."""
    return repr(from_key(key))


def _differences(old: list[bytes], new: list[bytes]) -> list[Edit]:
    start = _common(old, new)
    old = old[start:]
    new = new[start:]
    end = _common(old[::-1], new[::-1])
    old = old[: len(old) - end]
    new = new[: len(new) - end]
    found = min(_by_search(old, new), _by_position(old, new), key=lambda way: sum(len(each[2]) for each in way))
    return [(start + at, removed, items) for at, removed, items in found]


def _common(one: list[bytes], other: list[bytes]) -> int:
    return next(compress(count(), map(ne, one, other)), min(len(one), len(other)))


def _by_position(old: list[bytes], new: list[bytes]) -> list[Edit]:
    """Return few edits if most items have stayed in their places, as in a heap."""
    found = [(at, 1, [new[at]]) for at in compress(count(), map(ne, old, new))]
    shared = min(len(old), len(new))
    return found if len(old) == len(new) else [*found, (shared, len(old) - shared, new[shared:])]


def _by_search(old: list[bytes], new: list[bytes]) -> list[Edit]:
    """Return few edits if most items have stayed in their order, as after a filter."""
    last = {item: at for at, item in enumerate(old)}
    found: list[Edit] = []
    inserted: list[bytes] = []
    at = 0
    for item in new:
        if last.get(item, -1) < at:
            inserted.append(item)
            continue
        match = old.index(item, at)
        if inserted or match > at:
            found.append((at, match - at, inserted))
            inserted = []
        at = match + 1
    return [*found, (at, len(old) - at, inserted)] if inserted or at < len(old) else found


def describe_changes(data: bytes) -> list[str]:
    """Return one line for each change of a field or an item. Objects are shown as dicts, without recorded defaults.

    :raises ValueError: if the data is not that of changes of fields.
    """
    try:
        return [line for change in decode_changes(data) for line in _describe(*change)]
    except (TypeError, IndexError) as error:
        raise ValueError("these are no changes of fields") from error


def _describe(kind: int, name: str, *arguments: Any) -> Iterator[str]:
    if kind == VALUE:
        yield f"{name} = {_shown(loads(arguments[0]))}"
    elif kind == PUT:
        for key, item in zip(*arguments, strict=True):
            yield f"{name}[{_shown(key)}] = {_shown(loads(item))}" if item else f"{name}.add({_shown(key)})"
    elif kind == DELETE:
        yield from (f"del {name}[{_shown(key)}]" for key in arguments[0])
    elif kind == EDIT:
        for at, removed, items in reversed(arguments[0]):  # so that no line moves the items of a later one
            place = f"{name}[{at}:{at + removed}]"
            yield f"{place} = {_shown(list(map(loads, items)))}" if items else f"del {place}"
    elif kind in (TABLE, SEQUENCE):
        yield f"{name}.clear()"
    elif kind == SHAPE:
        yield f"record the type of {name}"
    elif kind == DROP:
        yield f"del {name}"


def _shown(wire: Any) -> str:
    text = repr(_readable(wire))
    return text if len(text) <= _SHOWN else text[:_SHOWN] + "..."


def _readable(wire: Any) -> Any:
    try:
        return unwrap(wire)
    except Problem:  # a key or a member of a set is an object, and so would be a dict
        return wire
