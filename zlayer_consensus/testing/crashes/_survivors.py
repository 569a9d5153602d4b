"""Chooses which unsynced changes survive a power failure."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import combinations
from typing import TypeVar

from .._inodes import Unsynced
from .._simfs import SimulatedFileSystem

_T = TypeVar("_T")
_PAGE = 8
"""How many sectors a page has. Kernels write whole pages."""


@dataclass(frozen=True)
class Depth:
    """How thorough an exploration is. The defaults suit everyday tests.

    :param exhaustive: with up to this number of unsynced changes, every subset is tried.
    :param samples: with more changes, this number of samples is tried in each class: only the older changes survive,
        only the newer ones, all but one, only one, all but a page, only a page.
    :param subsets: this number of random subsets is tried in addition.
    :param further: at each moment, this many new states get further power failures, at each operation of their
        recovery. The other states are only opened.
    :param levels: how often the power may fail during successive recoveries.
    """

    exhaustive: int = 3
    samples: int = 2
    subsets: int = 2
    further: int = 1
    levels: int = 1

    def below(self) -> Depth:
        """Return a smaller depth for power failures during a recovery, since their number grows with each level."""
        return Depth(min(2, self.exhaustive), 1, 1, 1, self.levels - 1)


def survivors(
    files: SimulatedFileSystem, depth: Depth, rng: random.Random
) -> Iterator[tuple[str, frozenset[Unsynced]]]:
    """Yield sets of surviving changes for ``SimulatedFileSystem.crash``, each once, with a description."""
    units = files.unsynced()
    seen: set[frozenset[Unsynced]] = set()
    for name, kept in _classes(units, depth, rng):
        chosen = frozenset(kept)
        if chosen not in seen:
            seen.add(chosen)
            yield name, chosen


def _classes(units: Sequence[Unsynced], depth: Depth, rng: random.Random) -> Iterator[tuple[str, Sequence[Unsynced]]]:
    yield "nothing survives", ()
    if not units:
        return
    yield "everything survives", units
    if len(units) <= depth.exhaustive:
        for count in range(1, len(units)):
            for kept in combinations(units, count):
                yield _listing(kept), kept
        return
    yield "names survive", _of_kind(units, "name")
    yield "names and sizes survive", _of_kind(units, "name", "size")
    yield "contents survive", _of_kind(units, "sector", "size")
    yield from _ordered(units, depth, rng)
    yield from _pages(units, depth, rng)
    for _ in range(depth.subsets):
        chosen = [unit for unit in units if rng.random() < 0.5]
        yield _listing(chosen), chosen


def _of_kind(units: Sequence[Unsynced], *kinds: str) -> list[Unsynced]:
    return [unit for unit in units if unit.kind in kinds]


def _ordered(units: Sequence[Unsynced], depth: Depth, rng: random.Random) -> Iterator[tuple[str, Sequence[Unsynced]]]:
    count = len(units)

    def some() -> list[int]:
        return _sample(range(count), depth.samples, rng)

    for at in some():
        yield f"the {at} oldest of {count} survive", units[:at]
    for at in some():
        yield f"the {count - at} newest of {count} survive", units[at:]
    for at in some():
        yield f"{units[at]} is lost", [*units[:at], *units[at + 1 :]]
    for at in some():
        yield f"{units[at]} alone survives", units[at : at + 1]


def _pages(units: Sequence[Unsynced], depth: Depth, rng: random.Random) -> Iterator[tuple[str, Sequence[Unsynced]]]:
    pages: dict[tuple[int, int], str] = {}
    for unit in units:
        if unit.kind == "sector":
            pages[_page(unit)] = f"page {unit.number // _PAGE} of {unit.path}"
    for page in _sample(list(pages), depth.samples, rng) if len(pages) > 1 else ():
        yield f"{pages[page]} is lost", [unit for unit in units if unit.kind != "sector" or _page(unit) != page]
        yield f"{pages[page]} alone survives", [unit for unit in units if unit.kind != "sector" or _page(unit) == page]


def _page(unit: Unsynced) -> tuple[int, int]:
    return id(unit.inode), unit.number // _PAGE


def _sample(items: Sequence[_T], count: int, rng: random.Random) -> list[_T]:
    return list(items) if len(items) <= count else rng.sample(items, count)


def _listing(kept: Sequence[Unsynced]) -> str:
    return f"survivors: {', '.join(map(str, kept))}" if kept else "nothing survives"
