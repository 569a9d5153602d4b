"""What the runs have shown, as lines and as the table in docs/internals/mutants.rst."""

from __future__ import annotations

import re
from collections.abc import Sequence
from pathlib import Path

from ._patch import PATCHES
from ._runner import ROOT, Result

__all__ = ["DOCUMENT", "MARKER", "line", "summary", "write_table"]

DOCUMENT = ROOT / "docs" / "internals" / "mutants.rst"
MARKER = ".. What follows is written by ``python -m tests.mutants --rst``.\n"
_ROW = re.compile(r"^   \* - ``(.+)``(?:\n     - .*)+", re.MULTILINE)


def line(result: Result) -> str:
    """Return one result as a line."""
    what = f"{result.verdict:<9}"
    if result.seed:
        what += f" seed {result.seed}, after {result.seeds}: {result.invariant}"
    else:
        what += f" {result.seeds} seeds"
    return f"{result.mutant.name:<26} {what} ({result.seconds:.0f} s)"


def summary(results: Sequence[Result]) -> str:
    """Return how many were caught, and which were not."""
    return _summary(len(results), [result.mutant.name for result in results if not result.caught])


def _summary(count: int, missed: Sequence[str]) -> str:
    text = f"{count - len(missed)} of {count} mutants were caught"
    return f"{text}; not caught: {', '.join(missed)}" if missed else text


def write_table(results: Sequence[Result], document: Path = DOCUMENT) -> None:
    """Write results into the table behind the marker of the document.

    The rows of other mutants stay, unless their patches no longer exist.

    :raises ValueError: if the document has no marker.
    """
    text = document.read_text(encoding="utf-8")
    before, marker, table = text.partition(MARKER)
    if not marker:
        raise ValueError(f"{document} has no line {MARKER!r}")
    rows = {found[1]: found[0] for found in _ROW.finditer(table) if (PATCHES / f"{found[1]}.patch").exists()}
    rows |= {result.mutant.name: _result_row(result) for result in results}
    document.write_text(f"{before}{marker}\n{_table(rows)}", encoding="utf-8")


def _table(rows: dict[str, str]) -> str:
    missed = [name for name, row in sorted(rows.items()) if row.endswith("**")]
    lines = [
        f"{_summary(len(rows), missed)}.",
        "",
        ".. list-table::",
        "   :header-rows: 1",
        "   :widths: 22 12 38 8 20",
        "",
        _row("Mutant", "Hazards", "What it breaks", "Seeds", "Caught by"),
        *(row for _, row in sorted(rows.items())),
    ]
    return "\n".join(lines) + "\n"


def _result_row(result: Result) -> str:
    mutant = result.mutant
    by = f"{result.verdict}: {_plain(result.invariant)}" if result.caught else f"**{result.verdict}**"
    return _row(f"``{mutant.name}``", ", ".join(mutant.hazards), _plain(mutant.breaks), str(result.seeds), by)


def _row(first: str, *rest: str) -> str:
    return "\n".join([f"   * - {first}", *(f"     - {each}" for each in rest)])


def _plain(text: str) -> str:
    """Return text in which nothing is markup."""
    return "".join(f"\\{each}" if each in "\\`*_|" else each for each in text)
