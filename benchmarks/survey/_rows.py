"""The rows that a group yields, and the report."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from pathlib import Path
from typing import NamedTuple

Seconds = Callable[[], float]
"""Measures something, and returns its processor time."""


class Plan(NamedTuple):
    """What a group is told.

    :param directory: an empty one, for its files.
    :param is_quick: whether the inputs are tiny.
    """

    directory: Path
    seed: int
    is_quick: bool

    def sizes(self, small: int, large: int) -> tuple[int, ...]:
        """Return the sizes of an input. If the larger has the worse ratio, the cost may grow faster than the input."""
        return (min(small, 100),) if self.is_quick else (small, large)

    def count(self, usual: int) -> int:
        """Return how often something is repeated."""
        return 2 if self.is_quick else usual


class Row(NamedTuple):
    """One measurement. Its functions are called only if it is wanted, so no later row may depend on them.

    :param given: describes the input.
    :param explanation: says what the baseline is.
    """

    feature: str
    interface: str
    given: str
    ours: Seconds
    baseline: Seconds
    explanation: str


Rows = Generator[Row, None, None]


class Result(NamedTuple):
    """A row, and its processor times in seconds."""

    row: Row
    ours: float
    baseline: float

    @property
    def ratio(self) -> float:
        """How many times its baseline the row takes."""
        return self.ours / self.baseline


def known(seconds: float) -> Seconds:
    """Return the function for a time that has been measured already."""
    return lambda: seconds


def report(results: Sequence[Result]) -> str:
    """Return a table, with the worst ratio first."""
    table = [("ratio", "feature", "interface", "input", "ours", "baseline", "the baseline is")]
    for result in sorted(results, key=lambda each: each.ratio, reverse=True):
        row = result.row
        times = (_shown(result.ours), _shown(result.baseline))
        table.append((f"{result.ratio:.1f}", row.feature, row.interface, row.given, *times, row.explanation))

    widths = [max(map(len, column)) for column in zip(*table, strict=True)]
    line = "  ".join(f"{{:{side}{width}}}" for side, width in zip("><<<>><", widths, strict=True))
    return "\n".join(line.format(*cells).rstrip() for cells in table)


def as_saved(result: Result) -> dict[str, str | float]:
    """Return a result as a row of the manual's table."""
    row = result.row
    return {
        "ratio": result.ratio,
        "feature": row.feature,
        "interface": row.interface,
        "input": row.given,
        "ours": _shown(result.ours),
        "baseline": _shown(result.baseline),
        "explanation": row.explanation,
    }


def _shown(seconds: float) -> str:
    if seconds >= 1:
        return f"{seconds:.2f} s"
    if seconds >= 1e-3:
        return f"{seconds * 1e3:.2f} ms"
    return f"{seconds * 1e6:.1f} us"
