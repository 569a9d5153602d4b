"""The worst rows of the saved survey, in the README of the benchmarks."""

from __future__ import annotations

import re
from collections.abc import Mapping
from statistics import median
from typing import Any, Final

from tests import ROOT

from ._readme import with_table
from ._report import Column, cells

__all__ = ["SURVEY_PAGE", "survey_page"]

SURVEY_PAGE: Final = ROOT / "benchmarks/README.md"
_COLUMNS: Final = (
    Column("ratio", "ratio"),
    Column("feature", "feature"),
    Column("interface", "interface"),
    Column("input", "input"),
    Column("ours", "ours"),
    Column("baseline", "baseline"),
    Column("the baseline is", "explanation"),
)
_WORST_ROWS: Final = 20
"""The survey has hundreds of rows, so the page shows only this many."""


def survey_page(results: Mapping[str, Any]) -> str:
    """Return the page with these results.

    :raises LookupError: if the survey's result is missing.
    """
    rows = results["survey"]["rows"]
    worst = sorted(rows, key=lambda row: row["ratio"], reverse=True)[:_WORST_ROWS]
    headings = [column.heading for column in _COLUMNS]
    lines = [[_with_code(cell) for cell in cells(_COLUMNS, row)] for row in worst]
    text = with_table(SURVEY_PAGE.read_text(encoding="utf-8"), [headings, ["---"] * len(headings), *lines])

    middle = median(row["ratio"] for row in rows)
    [former] = re.findall(r"The median ratio of all \d+ rows is \S+", text)
    return text.replace(former, f"The median ratio of all {len(rows)} rows is {middle:.1f}.")


def _with_code(cell: str) -> str:
    """Mark words such as ``__post_init__`` as code, because their underscores would make them bold."""
    return re.sub(r"\b\w+_\b", r"`\g<0>`", cell)
