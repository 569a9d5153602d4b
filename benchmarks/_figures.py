"""Writes figures into a page of the manual, so that they can be read in its source."""

from __future__ import annotations

import re
import textwrap
from collections.abc import Mapping, Sequence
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


def machine_list(results: Mapping[str, Any]) -> str:
    """Describe each machine once, with a table of the runs on it."""
    machines: dict[str, dict[tuple[str, ...], list[str]]] = {}
    for part, result in results.items():
        about = result["about"]
        disk, _, sync = about["disk"].partition("; fdatasync of 4 KiB takes ")
        machine = f"Machine: {about['machine']}. Disk: {disk}. Versions: {about['versions']}."
        run = about["day"], about["rounds"], about["load"], sync
        machines.setdefault(machine, {}).setdefault(run, []).append(part)

    sections = []
    for machine, runs in machines.items():
        description = textwrap.fill(machine, 117, break_on_hyphens=False)
        rows = [[*run, ", ".join(parts)] for run, parts in runs.items()]
        table = simple_table(["day", "rounds", "load before", "fdatasync of 4 KiB", "parts"], rows)
        sections.append(f"{description}\n\n{table}")
    return "\n".join(sections)
