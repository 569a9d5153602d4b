"""Writes figures into a page of the manual, so that they can be read in its source."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

__all__ = ["machine_list", "simple_table", "with_figures"]


def with_figures(page: str, name: str, figures: str) -> str:
    """Return a page with other content in the container that is called ``figures-NAME``.

    :raises ValueError: if the page lacks that container.
    """
    found = re.search(rf"(?m)^   :name: figures-{name}\n\n((?:\n*   .*\n)+)", page)
    if not found:
        raise ValueError(f"the page has no container with the name figures-{name}")
    return page[: found.start(1)] + textwrap.indent(figures, "   ") + page[found.end(1) :]


def simple_table(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    """Return a table in reStructuredText, with aligned columns."""
    widths = [max(map(len, column)) for column in zip(headings, *rows, strict=True)]
    border = ["=" * width for width in widths]

    lines = []
    for row in (border, headings, border, *rows, border):
        padded = [cell.ljust(width) for cell, width in zip(row, widths, strict=True)]
        lines.append("  ".join(padded).rstrip() + "\n")
    return "".join(lines)


def machine_list(results: Mapping[str, Any], parts: Iterable[str]) -> str:
    """Return a definition list that says where and when these parts were measured.

    :raises LookupError: if the result of a part is missing.
    """
    runs: dict[str, list[str]] = {}
    for part in parts:
        about = results[part]["about"]
        run = (
            f"Day: {about['day']}. Rounds: {about['rounds']}. Machine: {about['machine']}. "
            f"Load before the run: {about['load']}. Disk: {about['disk']}. Versions: {about['versions']}."
        )
        runs.setdefault(run, []).append(f"``{part}``")

    items = []
    for run, names in runs.items():
        description = textwrap.fill(run, 117, initial_indent="   ", subsequent_indent="   ", break_on_hyphens=False)
        items.append(f"{', '.join(names)}\n{description}\n")
    return "".join(items)
