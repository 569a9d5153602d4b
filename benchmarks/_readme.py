"""The table in the README, from the saved results."""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping, Sequence
from typing import Any, Final

from tests import ROOT

from ._measure import OURS, Row

__all__ = ["README", "with_table"]

README: Final = ROOT / "README.md"
_HEADING: Final = "Three nodes, two cores; compare only within rows"
_NOISE: Final = 0.1
"""Ratios vary by this share from run to run, so a smaller lead is not shown as one."""


def with_table(text: str, results: Mapping[str, Any]) -> str:
    """Return the text of the README with the table for these results."""
    [former] = re.findall(rf"(?m)^\| {_HEADING} .*\n(?:\|.*\n)+", text)
    return text.replace(former, "".join(f"| {' | '.join(line)} |\n".replace("  ", " ") for line in _lines(results)))


def _lines(results: Mapping[str, Any]) -> list[list[str]]:
    def find(part: str, cluster: str = "", **values: object) -> Row:
        rows: list[Row] = results.get(part, {}).get("rows", [])
        for row in rows:
            if row.get("cluster", "").startswith(cluster) and values.items() <= row.items():
                return row
        raise LookupError(f"the README needs a row with {cluster} {values} from the part {part} of the benchmark")

    def of_toolkit() -> str:
        rates = [find("toolkit", "typed, HTTP", callers=count)["per_second"] for count in (1, 1000)]
        return " / ".join(f"{_two_digits(each):,g}" for each in rates)

    def of_class(call: str, way: str) -> list[str]:
        rows = find("payments", OURS, call=call, way="fields"), find("payments", "PostgreSQL", call=call, way=way)
        return [*_cells([[row[f"per_second_{count}"] for row in rows] for count in (1, 256)], max), ""]

    def of_store(pairs: Sequence[Sequence[float]], best: Callable[[list[float]], float]) -> list[str]:
        ours, theirs = _cells(pairs, best)
        return [ours, "", theirs]

    def rates(kind: str) -> list[list[float]]:
        rows = [find("callers", callers=name) for name in ("asyncio, 1 at a time", "asyncio, 256")]
        return [[row[f"{kind}_per_second"] / share for share in (1, float(row[f"{kind}_share"]))] for row in rows]

    stores = OURS, "etcd"
    peers = find("payments", "PostgreSQL"), find("idle", "etcd")
    pauses = [[find("kills", name, failure=failure)["p50_s"] for name in stores] for failure in ("killed", "silent")]
    return [
        [_HEADING, OURS, *(row["cluster"].rpartition(".")[0] for row in peers)],
        ["---"] * 4,
        ["A state machine's writes per second: 1 / 1,000 callers", of_toolkit(), "", ""],
        ["A class's writes per second: 1 / 256 callers", *of_class("payment", "statements")],
        ["The same, against a stored function", *of_class("payment", "stored function")],
        ["A class's reads", *of_class("lookup", "statements")],
        ["The store's writes", *of_store(rates("put"), max)],
        ["The store's reads", *of_store(rates("get"), max)],
        ["Seconds to replace a killed / silent leader", *of_store(pauses, min)],
        ["Memory of an idle node (MB)", *of_store([[find("idle", name)["memory_mb"] for name in stores]], min)],
    ]


def _cells(pairs: Sequence[Sequence[float]], best: Callable[[list[float]], float]) -> list[str]:
    """Return a cell with our figure of each pair, and one with the peer's: two digits, and a clear winner in bold."""
    shown = []
    for pair in pairs:
        rounded = [_two_digits(each) for each in pair]
        winner = best(rounded) if max(rounded) > min(rounded) * (1 + _NOISE) else None
        shown.append([f"**{each:,g}**" if each == winner else f"{each:,g}" for each in rounded])
    return [" / ".join(cell) for cell in zip(*shown, strict=True)]


def _two_digits(figure: float) -> float:
    return round(float(f"{figure:.2g}"), 2)
