"""An ordered map with bytes as keys, which adds no work for the garbage collector.

With a million keys in a ``sortedcontainers.SortedDict``, each full pass of the collector takes 100 ms instead of 20,
and adding a key takes 15 % longer. This map instead keeps a sorted list of leaves, each with a few hundred keys. A leaf
is a plain dict, which the collector does not track as long as it contains only bytes, text and numbers. Its keys are
sorted when they are read.
"""

from __future__ import annotations

from bisect import bisect_left, bisect_right
from collections.abc import Iterator
from typing import Final, Generic

from typing_extensions import TypeVar

_LEAF: Final = 340
"""Maximum number of keys in a leaf: the capacity of a dict with 512 slots. Half of them fit in 256 slots."""
_LEAVES_PER_STEP: Final = 4
"""Leaves that :meth:`OrderedMap.free_in_steps` frees in one step, which takes a fraction of a millisecond."""

V = TypeVar("V", default=bytes)


class OrderedMap(Generic[V]):
    """A map ordered by key. It must not change during an iteration over :meth:`items`.

    Invariant: the keys of a leaf are at least its bound, and less than the next leaf's bound. The first bound is empty.
    """

    def __init__(self) -> None:
        self._bounds = [b""]
        self._leaves: list[dict[bytes, V]] = [{}]
        """The leaf of each bound."""
        self._count = 0
        self._shared = set[int]()
        """The ids of the leaves that another map may have, too."""

    def __len__(self) -> int:
        return self._count

    def copy(self) -> OrderedMap[V]:
        """Return a map that can be changed independently. The two share each leaf until one of them changes it."""
        made = OrderedMap[V]()
        made._bounds = self._bounds.copy()
        made._leaves = self._leaves.copy()
        made._count = self._count
        self._shared = set(map(id, self._leaves))
        made._shared = self._shared.copy()
        return made

    def _own_leaf(self, position: int) -> dict[bytes, V]:
        """Return a leaf that may be changed."""
        if id(leaf := self._leaves[position]) in self._shared:
            self._leaves[position] = leaf.copy()
            self._shared.remove(id(leaf))
        return self._leaves[position]

    def _position(self, key: bytes) -> int:
        """Return the position of the leaf to which a key belongs."""
        return bisect_right(self._bounds, key) - 1

    def get(self, key: bytes) -> V | None:
        """Return the value of a key, or None."""
        return self._leaves[self._position(key)].get(key)

    def set(self, key: bytes, value: V) -> None:
        """Set the value of a key."""
        position = self._position(key)
        leaf = self._own_leaf(position) if self._shared else self._leaves[position]
        before = len(leaf)
        leaf[key] = value
        if len(leaf) != before:
            self._count += 1
            if len(leaf) > _LEAF:
                self._split(position, key)

    def _split(self, position: int, added: bytes) -> None:
        leaf = self._leaves[position]
        keys = sorted(leaf)
        # If keys are added in ascending order, the leaves stay full.
        middle = len(keys) - 1 if keys[-1] == added else len(keys) // 2
        # The gap belongs to the new leaf. Otherwise each of many descending keys would split the full one again.
        self._bounds.insert(position + 1, keys[middle - 1] + b"\0")
        self._leaves[position : position + 1] = [
            {key: leaf[key] for key in part} for part in (keys[:middle], keys[middle:])
        ]

    def remove(self, key: bytes) -> None:
        """Remove a key, which must exist."""
        position = self._position(key)
        leaf = self._own_leaf(position) if self._shared else self._leaves[position]
        del leaf[key]
        self._count -= 1
        if position and len(leaf) < _LEAF // 4:
            self._merge(position)

    def _merge(self, position: int) -> None:
        """Move the remaining keys of a leaf to the previous one, if they fit."""
        before, leaf = self._leaves[position - 1 : position + 1]
        if leaf and len(before) + len(leaf) > _LEAF // 2:
            return
        del self._bounds[position]
        self._leaves[position - 1 : position + 1] = [{**before, **leaf} if leaf else before]

    def items(
        self, start: bytes = b"", end: bytes | None = None, *, after: bool = False, reverse: bool = False
    ) -> Iterator[tuple[bytes, V]]:
        """Iterate over the keys and values in [start, end). With ``after``, ``start`` itself is left out."""
        if after:
            start += b"\0"
        positions = range(self._position(start), len(self._leaves) if end is None else bisect_left(self._bounds, end))
        for position in reversed(positions) if reverse else positions:
            leaf = self._leaves[position]
            # Only keys of the range are sorted. For a short range, that takes a fraction of the comparisons.
            for key in sorted([key for key in leaf if start <= key and (end is None or key < end)], reverse=reverse):
                yield key, leaf[key]

    def count(self, start: bytes, end: bytes | None) -> int:
        """Return the number of keys in [start, end). Only the keys of the first and the last leaf are examined."""
        if end is not None and end <= start:
            return 0
        first = self._position(start)
        last = len(self._leaves) - 1 if end is None else self._position(end)
        before = sum(key < start for key in self._leaves[first])
        within = len(self._leaves[last]) if end is None else sum(key < end for key in self._leaves[last])
        return sum(map(len, self._leaves[first:last])) - before + within

    def free_in_steps(self) -> Iterator[None]:
        """Free the contents in small steps: freeing a million keys at once takes 0.1 s."""
        self._count = 0
        while len(self._leaves) > 1:
            keep = max(1, len(self._leaves) - _LEAVES_PER_STEP)
            del self._bounds[keep:], self._leaves[keep:]
            yield
        self._leaves[0] = {}
