"""What was measured: the saved results, and how a table shows them."""

from __future__ import annotations

import json
from collections.abc import Mapping, Sequence
from typing import Any, Final

import attrs

from tests import ROOT

from ._measure import Row

__all__ = [
    "CLUSTER",
    "DIRECTORY",
    "LATENCIES",
    "MEMORY",
    "Column",
    "cells",
    "load",
    "save",
    "thousands",
]

DIRECTORY: Final = ROOT / "docs" / "benchmark"
_RESULTS: Final = "results.json"


@attrs.frozen
class Column:
    """A column of a table: its heading, the figure that it shows, and its minimum width in a terminal."""

    heading: str
    key: str
    width: int = 8


LATENCIES: Final = (
    Column("per second", "per_second"),
    Column("50 % (ms)", "p50_ms"),
    Column("99 % (ms)", "p99_ms"),
    Column("99.9 % (ms)", "p999_ms"),
    Column("leader CPU (µs)", "leader_us"),
    Column("follower CPU (µs)", "follower_us"),
    Column("steal (%)", "steal_percent"),
)
CLUSTER: Final = Column("cluster", "cluster", 22)
MEMORY: Final = Column("memory (MB)", "memory_mb")


def thousands(number: float) -> str:
    """Return a number with at least two significant digits, and thin spaces between thousands."""
    if number >= 10 or number == int(number):
        digits = 0
    elif number >= 1:
        digits = 1
    else:
        digits = 2
    return f"{number:,.{digits}f}".replace(",", "\N{NARROW NO-BREAK SPACE}")


def cells(columns: Sequence[Column], row: Row) -> list[str]:
    """Return a row as it is shown."""
    values = [row.get(column.key, "–") for column in columns]
    return [value if isinstance(value, str) else thousands(value) for value in values]


def load() -> dict[str, Any]:
    """Return the results that are in the documentation: for each part the machine and the rows."""
    path = DIRECTORY / _RESULTS
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}


def save(part: str, about: Mapping[str, str], rows: Sequence[Row]) -> None:
    """Put the results of one part into the documentation's file, in place of earlier ones."""
    results = load()
    results[part] = {"about": about, "rows": [_short(row) for row in rows]}
    DIRECTORY.mkdir(exist_ok=True)
    # A line for each row, so that one can read what has changed.
    parts = []
    for name in results:
        lines = ",\n".join(f"    {json.dumps(row)}" for row in results[name]["rows"])
        parts.append(f'  "{name}": {{"about": {json.dumps(results[name]["about"])}, "rows": [\n{lines}\n  ]}}')
    (DIRECTORY / _RESULTS).write_text("{\n" + ",\n".join(parts) + "\n}\n", encoding="utf-8")


def _short(row: Row) -> Row:
    return {key: round(value, 3) if isinstance(value, float) else value for key, value in row.items()}
