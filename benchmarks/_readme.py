"""The table in the README, from the saved results."""

from __future__ import annotations

import re
from collections.abc import Mapping
from typing import Any, Final

from tests import ROOT

from ._measure import OURS, Row

__all__ = ["README", "find_row", "readme", "two_digits", "with_table"]

README: Final = ROOT / "README.md"
_CALLERS: Final = (1, 64, 1000)
"""The loads that the README shows. The manual has those in between, too."""
_ROWS: Final = {
    f"{OURS}, the daemon with TLS": [f"{OURS}, the daemon with TLS"],
    "PySyncObj, tuned": ["PySyncObj, with its periods at 2 ms", "PySyncObj, appendEntriesUseBatch=False"],
    "the same, with a sync added": [
        "PySyncObj, at 2 ms, with a sync added",
        "PySyncObj, unbatched, with a sync added",
    ],
    "hashicorp/raft {version} (Go), tuned": [
        "hashicorp/raft (Go), with its defaults",
        "hashicorp/raft (Go), MaxAppendEntries=1024",
    ],
}
"""The titles of the README's rows, each with the setups whose best figures it shows."""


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
    [version] = re.findall(r"hashicorp/raft ([\d.]+)", results["libraries"]["about"]["versions"])

    headings = [
        "Three nodes, with the callers in the leader's process",
        "Syncs to disk",
        "Writes per second: 1 caller",
        *(f"{count:,} callers" for count in _CALLERS[1:]),
        "Failover in seconds: `kill -9`",
        "a silent machine",
    ]
    lines = [headings, ["---"] * len(headings)]
    for title, setups in _ROWS.items():
        rows = [find_row(results, "libraries", setup) for setup in setups]
        rates = [max(row[f"per_second_{count}"] for row in rows) for count in _CALLERS]
        pauses = [min(row[key] for row in rows) for key in ("failover_s", "silent_s")]
        figures = [f"{two_digits(each):,g}" for each in rates + pauses]
        lines.append([title.format(version=version), rows[0]["syncs"], *figures])
    return lines


def _with_time_of_a_sync(text: str, results: Mapping[str, Any]) -> str:
    [taken] = re.findall(r"[\d.]+ ms", results["libraries"]["about"]["disk"])
    [former] = re.findall(r"A sync takes [\d.]+ ms", text)
    return text.replace(former, f"A sync takes {taken}")


def two_digits(figure: float) -> float:
    """Round a figure to what a summary shows of it."""
    return round(float(f"{figure:.2g}"), 2)
