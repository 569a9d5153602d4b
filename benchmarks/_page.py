"""The manual's page on performance, with the figures of the saved results."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import Any, Final

from tests import ROOT

from ._figures import machine_list, simple_table, with_figures
from ._libraries import IN_PLAIN_SITE, OVER_STREAMS
from ._measure import Row
from ._readme import find_row
from ._report import Column, cells

__all__ = ["PAGE", "performance_page"]

PAGE: Final = ROOT / "docs/reference/performance.rst"
_LEFT_OUT: Final = {"toolkit": "per_second"}
"""By part, a figure that the page has in another table. The terminal still shows it."""


def performance_page(results: Mapping[str, Any], tables: Mapping[str, Sequence[Column]]) -> str:
    """Return the page with these results.

    :param tables: the columns of each part. Those parts for which the page has a place are written.
    :raises LookupError: if a result is missing.
    """
    text = PAGE.read_text(encoding="utf-8")
    for part in re.findall(r":name: figures-(\w+)", text):
        if part in results and part in tables:
            columns = [each for each in tables[part] if each.key != _LEFT_OUT.get(part)]
            text = with_figures(text, part, _table(columns, results[part]["rows"]))

    text = with_figures(text, "machines", machine_list(results))
    return _with_gain_of_streams(text, results)


def _table(columns: Sequence[Column], rows: Sequence[Row]) -> str:
    lines = [cells(columns, row) for row in rows]
    return simple_table([column.heading for column in columns], lines)


def _with_gain_of_streams(text: str, results: Mapping[str, Any]) -> str:
    streams = find_row(results, "libraries", OVER_STREAMS)
    requests = find_row(results, "libraries", IN_PLAIN_SITE)
    gain = streams["per_second_1"] / requests["per_second_1"]

    text, count = re.subn(r"(For\sone\scaller,\sstreams\sare\s)\S+", rf"\g<1>{gain:.1f}", text)
    if not count:
        raise ValueError(f"{PAGE} no longer has the sentence that says how much faster streams are")
    return text
