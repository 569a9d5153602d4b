"""The files and directories of the simulated file system, each as programs see it and as it is on the disk."""

from __future__ import annotations

import random
from collections.abc import Callable, Hashable, Iterable, Iterator
from dataclasses import dataclass, field
from hashlib import sha256
from typing import Literal, TypeVar

_T = TypeVar("_T")

SECTOR = 512
"""How many bytes a disk writes atomically."""


@dataclass(frozen=True)
class Unsynced:
    """One change that is not on the disk yet. A power failure may lose it.

    :param kind: ``sector``, ``size`` (of a file) or ``name`` (a change of the names in a directory).
    :param number: the number of the sector in the file, or of the change in the directory.
    :param path: the current or a former path of the file or directory.
    :param stamp: orders the changes by age: the newest has the greatest stamp.
    """

    inode: object = field(repr=False)
    kind: Literal["sector", "size", "name"]
    number: int
    path: str = field(compare=False)
    stamp: int = field(compare=False, repr=False)

    def __str__(self) -> str:
        """Return a short description."""
        return f"{self.kind} of {self.path}" if self.kind == "size" else f"{self.kind} {self.number} of {self.path}"


Keep = Literal["none", "all", "prefix"] | random.Random | frozenset[Unsynced]
"""Which unsynced changes survive a power failure: none, all, the older half, a random subset, or exactly these."""


class Content:
    """The content of a file, as programs see it (``cached``) and as it is on the disk (``durable``).

    ``dirty`` maps the sectors that may differ to the stamp of their last change, oldest first.
    """

    def __init__(self) -> None:
        self.cached = bytearray()
        self.durable = bytearray()
        self.dirty: dict[int, int] = {}
        self._shared = False
        self._digest: list[bytes] = []

    def write(self, offset: int, data: bytes, stamp: int) -> None:
        self.own()
        end = offset + len(data)
        if end > len(self.cached):
            self.cached.extend(bytes(end - len(self.cached)))
        self.cached[offset:end] = data
        dirty = self.dirty
        sectors = range(offset // SECTOR, -(-end // SECTOR))
        if dirty:
            for sector in sectors:
                dirty.pop(sector, None)
        dirty.update(dict.fromkeys(sectors, stamp))

    def resize(self, size: int, stamp: int) -> None:
        end = len(self.cached)
        if size > end:
            self.write(end, bytes(size - end), stamp)
        elif size < end:
            self.own()
            del self.cached[size:]
            self.dirty = {sector: number for sector, number in self.dirty.items() if sector * SECTOR < size}

    @property
    def unequal(self) -> bool:
        """Whether a sync has anything to do."""
        return bool(self.dirty) or len(self.cached) != len(self.durable)

    def sync(self) -> None:
        self.own()
        self._persist(self.dirty, len(self.cached))
        self.dirty.clear()

    def own(self) -> None:
        """Stop sharing the bytes with a copy. Called before each change."""
        self._digest = []
        if self._shared:
            self.cached = self.cached[:]
            self.durable = self.durable[:]
            self._shared = False

    def _persist(self, sectors: Iterable[int], size: int) -> None:
        # If the new size is durable but a sector within it is not, that sector reads as zeros.
        self.durable.extend(bytes(max(0, size - len(self.durable))))
        del self.durable[size:]
        first = last = -1
        for sector in sorted(sectors):
            if sector != last:
                self._copy(first, last, size)
                first = sector
            last = sector + 1
        self._copy(first, last, size)

    def _copy(self, first: int, last: int, size: int) -> None:
        """Write a range of sectors to the disk."""
        start = first * SECTOR
        end = min(last * SECTOR, size, len(self.cached))
        if start >= 0:
            self.durable[start:end] = self.cached[start:end]

    def copy(self) -> Content:
        other = Content.__new__(Content)
        other.cached = self.cached
        other.durable = self.durable
        other.dirty = dict(self.dirty)
        other._shared = self._shared = True
        other._digest = self._digest
        return other

    def image(self, _number: Callable[[Inode], int]) -> Hashable:
        """See :func:`image`."""
        if not self._digest:
            durable = b"" if self.durable == self.cached else sha256(self.durable).digest()
            # All copies with the same bytes share the list.
            self._digest.append(sha256(self.cached).digest() + durable)
        return self._digest[0], tuple(self.dirty)

    def unsynced(self, path: str) -> Iterator[Unsynced]:
        """Yield the unsynced changes. A sector of zeros beyond the durable end is only a change of the size."""
        resized = len(self.cached) != len(self.durable)
        for sector, stamp in self.dirty.items():
            start = sector * SECTOR
            end = (sector + 1) * SECTOR
            was = self.durable[start:end]
            now = self.cached[start:end]
            if was != now and (len(was) == len(now) or was.rstrip(b"\0") != now.rstrip(b"\0")):
                yield Unsynced(self, "sector", sector, path, stamp)
        if resized:
            yield Unsynced(self, "size", 0, path, max(self.dirty.values(), default=0))

    def after_crash(self, keep: Keep) -> Content:
        if self.cached is self.durable:
            return self.copy()
        if isinstance(keep, frozenset):
            kept = [sector for sector in self.dirty if Unsynced(self, "sector", sector, "", 0) in keep]
            whole = Unsynced(self, "size", 0, "", 0) in keep
        else:
            kept = _choose(list(self.dirty), keep)
            whole = keep == "all" or (isinstance(keep, random.Random) and keep.random() < 0.5)
        size = len(self.durable)
        if kept:
            size = max(size, min(len(self.cached), (max(kept) + 1) * SECTOR))
        if whole:
            size = len(self.cached)
        other = self.copy()
        if kept or size != len(self.durable):
            other.own()
            other._persist(kept, size)
        if other.cached != other.durable:
            other._digest = []
        other.cached = other.durable
        other.dirty = {}
        other._shared = True
        return other


class Directory:
    """The names in a directory, as programs see them and as they are on the disk.

    ``changes`` lists the unsynced changes, oldest first. Each atomically binds some names to inodes, or to None to
    remove them.
    """

    def __init__(self) -> None:
        self.names: dict[str, Inode] = {}
        self.durable: dict[str, Inode] = {}
        self.changes: list[dict[str, Inode | None]] = []
        self.stamps: list[int] = []

    def change(self, change: dict[str, Inode | None], stamp: int) -> None:
        self.changes.append(change)
        self.stamps.append(stamp)
        _apply_change(self.names, change)

    def sync(self) -> None:
        self.durable = dict(self.names)
        self.changes.clear()
        self.stamps.clear()

    def image(self, number: Callable[[Inode], int]) -> Hashable:
        """See :func:`image`."""
        names = tuple((name, number(inode)) for name, inode in sorted(self.names.items()))
        if not self.changes:
            return names
        durable = tuple((name, number(inode)) for name, inode in sorted(self.durable.items()))
        changes = (
            tuple((name, None if inode is None else number(inode)) for name, inode in change.items())
            for change in self.changes
        )
        return names, durable, tuple(changes)

    def unsynced(self, path: str) -> Iterator[Unsynced]:
        for number, stamp in enumerate(self.stamps):
            yield Unsynced(self, "name", number, path, stamp)

    def surviving(self, keep: Keep) -> list[dict[str, Inode | None]]:
        """Return the changes that survive a power failure."""
        if isinstance(keep, frozenset):
            changes = enumerate(self.changes)
            return [change for number, change in changes if Unsynced(self, "name", number, "", 0) in keep]
        return _choose(self.changes, keep)

    def children(self) -> Iterator[tuple[str, Inode]]:
        """Yield every inode that has a name here, had one, or may have one after a power failure."""
        yield from self.names.items()
        yield from self.durable.items()
        for change in self.changes:
            yield from ((name, inode) for name, inode in change.items() if inode is not None)


Inode = Content | Directory


def image(root: Directory) -> Hashable:
    """Return a value that is equal for trees with the same names and contents, both cached and durable."""
    numbers: dict[int, int] = {}
    found: list[Inode] = []

    def number(inode: Inode) -> int:
        if id(inode) not in numbers:
            numbers[id(inode)] = len(found)
            found.append(inode)
        return numbers[id(inode)]

    number(root)
    # The list grows during the iteration.
    return tuple(inode.image(number) for inode in found)


def _apply_change(names: dict[str, Inode], change: dict[str, Inode | None]) -> None:
    for name, inode in change.items():
        if inode is None:
            names.pop(name, None)
        else:
            names[name] = inode


def _renames(changes: list[dict[str, Inode | None]]) -> int:
    return sum(len(change) > 1 for change in changes)


def _choose(items: list[_T], keep: Literal["none", "all", "prefix"] | random.Random) -> list[_T]:
    if keep == "none":
        return []
    if keep == "all":
        return items
    if keep == "prefix":
        return items[: len(items) // 2]
    return [item for item in items if keep.random() < 0.5]


class Copier:
    """Copies a tree of inodes. An inode with several names stays one inode.

    :param keep: the unsynced changes that survive; None: all stay, and stay unsynced.
    """

    def __init__(self, keep: Keep | None) -> None:
        self.lost = self.torn = self.renames = 0
        self._keep = keep
        self._copies: dict[int, Inode] = {}

    def copy(self, inode: Inode) -> Inode:
        known = self._copies.get(id(inode))
        if known is not None:
            return known
        if isinstance(inode, Content):
            content = inode.copy() if self._keep is None else self._after_crash(inode, self._keep)
            self._copies[id(inode)] = content
            return content
        directory = Directory()
        self._copies[id(inode)] = directory
        if self._keep is None:
            directory.names = self._names(inode.names)
            directory.durable = self._names(inode.durable)
            directory.changes = [
                {name: None if child is None else self.copy(child) for name, child in change.items()}
                for change in inode.changes
            ]
            directory.stamps = inode.stamps[:]
            return directory
        names = dict(inode.durable)
        surviving = inode.surviving(self._keep)
        self.renames += _renames(inode.changes) - _renames(surviving)
        for change in surviving:
            _apply_change(names, change)
        directory.names = self._names(names)
        directory.durable = dict(directory.names)
        return directory

    def _after_crash(self, inode: Content, keep: Keep) -> Content:
        content = inode.after_crash(keep)
        if inode.dirty and keep != "all":
            lost = content.durable != inode.cached
            self.lost += lost
            self.torn += lost and content.durable != inode.durable
        return content

    def _names(self, names: dict[str, Inode]) -> dict[str, Inode]:
        return {name: self.copy(inode) for name, inode in names.items()}
