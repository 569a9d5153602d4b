"""Proxies for a list and a deque."""

from __future__ import annotations

import operator
from collections import deque
from collections.abc import Callable, Iterable, Iterator, MutableSequence
from typing import Any, Self

from ...._encoding.plain import real
from ._changes import edits, replacement
from ._proxy import Collection, Reader, on_copy
from ._store import Change, Sequence


def _on_whole(name: str) -> Callable[..., Any]:
    """Return a method that decodes all items, and calls that of the real collection."""

    def method(self: _Sequence, /, *arguments: Any, **keywords: Any) -> Any:
        return getattr(self._whole(), name)(*arguments, **keywords)

    return method


class _Sequence(Collection, MutableSequence[Any]):
    """New items, a range of the stored ones, and more new items.

    A change in the middle that moves items decodes them all. From then on, the last part is the whole collection.
    """

    def _start(self, stored: Sequence, reader: Reader) -> None:
        self._reader = reader
        self._stored = stored
        self._head: list[Any] = []
        """In reverse order."""
        self._first = 0
        self._end = len(stored)
        self._used: dict[int, Any] = {}
        """By their stored positions, the items that were read or assigned."""
        self._assigned: set[int] = set()
        self._tail: Any = self._empty()
        self._is_whole = self._is_cleared = False
        self._resizes = 0

    def _empty(self) -> Any:
        return []

    def _real_copy(self) -> Any:
        made = self._empty()
        made.extend(self._reader.uses.hand_out(self._tail) if self._is_whole else self)
        return made

    def _whole(self) -> Any:
        """Return the real collection, for a change that may move its items."""
        self._resizes += 1
        if not self._is_whole:
            self._tail = self._real_copy()
            self._head = []
            self._used = {}
            self._first = self._end
            self._is_whole = True
        return self._tail

    def __len__(self) -> int:
        return len(self._head) + self._end - self._first + len(self._tail)

    def _position(self, index: Any) -> int:
        at = operator.index(index)
        size = len(self)
        if not -size <= at < size:
            raise IndexError(f"{self._REAL.__name__} index out of range")
        return at % size

    def _item(self, position: int) -> Any:
        at = self._first + position - len(self._head)
        if at < self._first:
            item = self._head[-1 - position]
        elif at >= self._end:
            item = self._tail[at - self._end]
        elif at in self._used:
            item = self._used[at]
        else:
            item = self._used[at] = self._reader.item(self._stored[at], position)
        return self._reader.uses.hand_out(item)

    def __getitem__(self, index: Any) -> Any:
        return self._item(self._position(index))

    def __setitem__(self, index: Any, item: Any) -> None:
        position = self._position(index)
        self._reader.uses.assignments += 1
        at = self._first + position - len(self._head)
        if at < self._first:
            self._head[-1 - position] = item
        elif at >= self._end:
            self._tail[at - self._end] = item
        else:
            self._used[at] = item
            self._assigned.add(at)

    def __delitem__(self, index: Any) -> None:
        position = self._position(index)
        self._resizes += 1
        is_first = position == 0
        is_last = position == len(self) - 1
        has_stored = self._first < self._end
        if is_first and self._head:
            self._head.pop()
        elif is_last and self._tail:
            self._tail.pop()
        elif is_first and has_stored:
            self._first += 1
        elif is_last and has_stored:
            self._end -= 1
        else:
            del self._whole()[position]

    def __iter__(self) -> Iterator[Any]:
        position = 0
        while position < len(self):
            yield self._item(position)
            position += 1

    def __reversed__(self) -> Iterator[Any]:
        position = len(self) - 1
        while 0 <= position < len(self):
            yield self._item(position)
            position -= 1

    def _prepend(self, item: Any) -> None:
        self._resizes += 1
        if self._is_whole:
            self._tail.insert(0, item)
        else:
            self._head.append(item)

    def append(self, item: Any, /) -> None:
        """Add an item at the end."""
        self._resizes += 1
        self._tail.append(item)

    def extend(self, items: Iterable[Any], /) -> None:
        """Add items at the end."""
        for item in list(items) if items is self else items:
            self.append(item)

    def clear(self) -> None:
        """Remove all items, without decoding any."""
        self._resizes += 1
        self._is_cleared = bool(self._stored)
        self._tail = self._empty()
        self._head = []
        self._used = {}
        self._first = self._end
        self._is_whole = True

    def remove(self, item: Any, /) -> None:
        """Remove the first item that equals this one."""
        del self[self.index(item)]

    def index(self, item: Any, start: int = 0, stop: int | None = None, /) -> int:
        """Return the position of the first item that equals this one."""
        for position in range(len(self))[start:stop]:
            candidate = self._item(position)
            if candidate is item or candidate == item:
                return position
        raise ValueError(f"{item!r} is not in {self._REAL.__name__}")

    def __imul__(self, times: int) -> Self:  # type: ignore[misc]
        operator.imul(self._whole(), times)
        return self

    reverse = _on_whole("reverse")
    __add__, __mul__, __rmul__ = map(on_copy, ("__add__", "__mul__", "__rmul__"))

    def _changes(self) -> Iterator[Change]:
        codec = self._reader.codec
        stored = self._stored
        if self._is_whole:
            old = None if self._is_cleared else stored
            yield from replacement(codec.name, old, codec.encode_whole(self._tail, old))
            return
        first = self._first
        end = self._end
        shift = len(self._head) - self._first
        changed = []
        for at in sorted(self._assigned if codec.is_immutable else self._used):
            if first <= at < end:
                data = codec.encode(self._used[at], at + shift, [stored[at]])
                if data != stored[at]:
                    changed.append((at, 1, [data]))
        # As separate changes, since one change costs as much as the items between its first edit and its last.
        if changed:
            yield from edits(codec.name, changed)
        if self._tail or end < len(stored):
            items = [codec.encode(item, at) for at, item in enumerate(self._tail, end + shift)]
            yield from edits(codec.name, [(end, len(stored) - end, items)])
        if self._head or first:
            items = [codec.encode(item, at) for at, item in enumerate(reversed(self._head))]
            yield from edits(codec.name, [(0, first, items)])


class ListField(_Sequence):
    """Stands in for a list. Its methods are those of ``list``."""

    _REAL = list

    def __getitem__(self, index: Any) -> Any:
        if isinstance(index, slice):
            return list(map(self._item, range(len(self))[index]))
        return self._item(self._position(index))

    def __setitem__(self, index: Any, item: Any) -> None:
        if isinstance(index, slice):
            self._whole()[index] = real(item)
        else:
            super().__setitem__(index, item)

    def __delitem__(self, index: Any) -> None:
        if not isinstance(index, slice):
            super().__delitem__(index)
            return
        positions = range(len(self))[index]
        if len(positions) == len(self):
            self.clear()
        elif not self._is_whole and positions.step == 1 and (positions.start == 0 or positions.stop == len(self)):
            for _ in positions:
                super().__delitem__(0 if positions.start == 0 else -1)
        elif positions:
            del self._whole()[index]

    def insert(self, index: int, item: Any, /) -> None:
        """Add an item before a position."""
        if operator.index(index) >= len(self):
            self.append(item)
        elif index == 0:
            self._prepend(item)
        else:
            self._whole().insert(index, item)

    def pop(self, index: int = -1, /) -> Any:
        """Remove an item, and return it."""
        if not self:
            raise IndexError("pop from empty list")
        item = self._item(self._position(index))
        del self[index]
        return item

    sort = _on_whole("sort")


class DequeField(_Sequence):
    """Stands in for a deque. Its methods are those of ``deque``."""

    _REAL = deque

    @property
    def maxlen(self) -> int | None:
        """The maximum length, or None."""
        return self._stored.maxlen

    def _empty(self) -> Any:
        return deque(maxlen=self.maxlen)

    def __iter__(self) -> Iterator[Any]:
        return self._unless_resized(super().__iter__(), self._resizes)

    def __reversed__(self) -> Iterator[Any]:
        return self._unless_resized(super().__reversed__(), self._resizes)

    def _unless_resized(self, items: Iterator[Any], resizes: int) -> Iterator[Any]:
        for item in items:
            if self._resizes != resizes:
                break
            yield item
        if self._resizes != resizes:
            raise RuntimeError("deque mutated during iteration")

    def append(self, item: Any, /) -> None:
        """Add an item at the end. A full deque drops its first."""
        if 0 < len(self) == self.maxlen:
            del self[0]
        super().append(item)

    def appendleft(self, item: Any, /) -> None:
        """Add an item at the start. A full deque drops its last."""
        if 0 < len(self) == self.maxlen:
            del self[-1]
        if self.maxlen != 0:
            self._prepend(item)

    def extendleft(self, items: Iterable[Any], /) -> None:
        """Add items at the start, one after the other."""
        for item in list(items) if items is self else items:
            self.appendleft(item)

    def pop(self) -> Any:  # type: ignore[override]
        """Remove the last item, and return it."""
        return self._take(-1)

    def popleft(self) -> Any:
        """Remove the first item, and return it."""
        return self._take(0)

    def _take(self, index: int) -> Any:
        if not self:
            raise IndexError("pop from an empty deque")
        item = self[index]
        del self[index]
        return item

    def rotate(self, steps: int = 1, /) -> None:
        """Move items from the end to the start."""
        size = len(self)
        steps = operator.index(steps) % (size or 1)
        if steps <= size // 2:
            self.extendleft([self.pop() for _ in range(steps)])
        else:
            self.extend([self.popleft() for _ in range(size - steps)])

    insert = _on_whole("insert")
