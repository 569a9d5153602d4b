"""The table in the README, from the saved results."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from tests import ROOT

from ._libraries import LIBRARY_CALLERS
from ._measure import OURS, Row

__all__ = ["README", "contest_cells", "find_row", "readme", "with_table"]

README: Final = ROOT / "README.md"
_NOISE: Final = 0.1
"""Ratios vary by this share from run to run, so a smaller lead is not shown as one."""
_ROWS: Final = {
    f"{OURS}, the daemon with TLS": f"{OURS}, the daemon with TLS",
    f"{OURS}, the daemon with TLS, packed": "the same, with writes packed by a `Batcher`",
    "PySyncObj, with its periods at 2 ms": "PySyncObj, tuned",
    "PySyncObj, at 2 ms, with a sync added": "the same, with a sync added",
    "PySyncObj, at 2 ms, packed, with a sync added": "the same, with a sync added, and packed",
    "hashicorp/raft (Go), with its defaults": "hashicorp/raft {version} (Go)",
    "hashicorp/raft (Go), MaxAppendEntries=1024": "the same, with its largest batches",
}
"""The setups that the README shows, with their titles there."""


def readme(results: Mapping[str, Any]) -> str:
    """Return the README, with the figures of these results.

    :raises LookupError: if a result is missing.
    """
    text = with_table(README.read_text(encoding="utf-8"), _beside_libraries(results))
    return _with_time_of_a_sync(text, results)


def with_table(text: str, lines: list[list[str]]) -> str:
    """Replace the table of Markdown that has the same first heading."""
    [former] = re.findall(rf"(?m)^\| {re.escape(lines[0][0])} .*\n(?:\|.*\n)+", text)
    return text.replace(former, "".join(f"| {' | '.join(line)} |\n".replace("  ", " ") for line in lines))


def find_row(results: Mapping[str, Any], part: str, cluster: str = "", **values: object) -> Row:
    """Return the first row of a part with these values, for a cluster whose name begins like this."""
    rows: list[Row] = results.get(part, {}).get("rows", [])
    for row in rows:
        if row.get("cluster", "").startswith(cluster) and values.items() <= row.items():
            return row
    raise LookupError(f"a page needs a row with {cluster} {values} from the part {part} of the benchmark")


def _beside_libraries(results: Mapping[str, Any]) -> list[list[str]]:
    rows = [find_row(results, "libraries", setup) for setup in _ROWS]
    [version] = re.findall(r"hashicorp/raft ([\d.]+)", results["libraries"]["about"]["versions"])

    headings = [
        "Three nodes, with the callers at the leader",
        "Syncs to disk",
        "Writes per second: 1 caller",
        *(f"{count:,} callers" for count in LIBRARY_CALLERS[1:]),
        "Failover in seconds: `kill -9`",
        "a silent machine",
    ]
    columns = [
        [title.format(version=version) for title in _ROWS.values()],
        [row["syncs"] for row in rows],
        *(contest_cells([[row[f"per_second_{count}"] for row in rows]], max) for count in LIBRARY_CALLERS),
        *(contest_cells([[row[key] for row in rows]], min) for key in ("failover_s", "silent_s")),
    ]
    return [headings, ["---"] * len(headings), *map(list, zip(*columns, strict=True))]


def _with_time_of_a_sync(text: str, results: Mapping[str, Any]) -> str:
    [taken] = re.findall(r"[\d.]+ ms", results["libraries"]["about"]["disk"])
    [former] = re.findall(r"A sync takes [\d.]+ ms", text)
    return text.replace(former, f"A sync takes {taken}")


def contest_cells(contests: Sequence[Sequence[float]], best: Callable[[list[float]], float]) -> list[str]:
    """Return a cell for each system, with its figure in each contest: two digits, and a clear winner in bold."""
    shown = []
    for figures in contests:
        rounded = [_two_digits(each) for each in figures]
        best_two = sorted(rounded, reverse=best is max)[:2]
        winner = best(best_two) if max(best_two) > min(best_two) * (1 + _NOISE) else None
        shown.append([f"**{each:,g}**" if each == winner else f"{each:,g}" for each in rounded])
    return [" / ".join(cell) for cell in zip(*shown, strict=True)]


def _two_digits(figure: float) -> float:
    return round(float(f"{figure:.2g}"), 2)
