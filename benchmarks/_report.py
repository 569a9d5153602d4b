"""What was measured, as tables and charts for the documentation.

``python -m benchmarks._report`` draws the saved results again.
"""

from __future__ import annotations

import csv
import io
import json
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from itertools import product
from typing import Any, Final

import attrs

from tests import ROOT

from ._chart import Panel, draw, thousands
from ._libraries import LIBRARY_CALLERS
from ._measure import OURS, Row
from ._payments import CALLERS, WORKERS
from ._readme import pages

__all__ = ["DIRECTORY", "TABLES", "cells", "load", "render", "save", "write"]

DIRECTORY: Final = ROOT / "docs" / "benchmark"
_RESULTS: Final = "results.json"
_SUMMARIZED: Final = ("protocols", "requests")
"""The parts whose rows are too many for the manual, which shows only their ratios."""
_PRINTED_ONLY: Final = ("coordination", "live", "sqlite", "keys")
"""The parts that the manual does not show. ``benchmarks/README.md`` describes them."""
_ROLE_NAMES: Final = {"leader": "the leader", "follower": "a follower"}
_KINDS: Final = {"put": "Puts", "get": "Gets", "mixed": "Puts and gets"}


@attrs.frozen
class Column:
    """A column of a table: its heading, the figure that it shows, and its minimum width in a terminal."""

    heading: str
    key: str
    width: int = 8


_LATENCIES: Final = (
    Column("per second", "per_second"),
    Column("50 % (ms)", "p50_ms"),
    Column("99 % (ms)", "p99_ms"),
    Column("99.9 % (ms)", "p999_ms"),
    Column("leader CPU (µs)", "leader_us"),
    Column("follower CPU (µs)", "follower_us"),
    Column("steal (%)", "steal_percent"),
)
_CLUSTER: Final = Column("cluster", "cluster", 22)
_MEMORY: Final = Column("memory (MB)", "memory_mb")
_COSTS: Final = (
    Column("start (s)", "start_s"),
    _MEMORY,
    Column("snapshot (s)", "snapshot_s"),
    Column("longest stall (ms)", "stall_ms"),
    Column("most work (ms)", "longest_work_ms"),
)

TABLES: Final[Mapping[str, Sequence[Column]]] = {
    "libraries": (
        Column("library", "cluster", 46),
        Column("syncs", "syncs", 5),
        *(Column(f"{thousands(count)} at a time", f"per_second_{count}") for count in LIBRARY_CALLERS),
        Column("after kill -9 (s)", "failover_s"),
        Column("repeated", "failed"),
        Column("steal (%)", "steal_percent"),
    ),
    "toolkit": (
        Column("callers", "callers"),
        Column("at", "at"),
        Column("commands, transport", "cluster", 22),
        *_LATENCIES,
    ),
    "states": (
        Column("objects", "objects", 9),
        Column("shape", "shape", 19),
        _CLUSTER,
        Column("longest write (s)", "longest_s"),
        Column("50 % (ms)", "p50_ms"),
        Column("snapshot (s)", "snapshot_s"),
        Column("size (MB)", "size_mb"),
        _MEMORY,
    ),
    "payments": (
        Column("call", "call"),
        _CLUSTER,
        Column("with", "way", 15),
        *(Column(f"{count} at a time", f"per_second_{count}") for count in CALLERS),
        Column(f"{WORKERS} processes", "per_second_workers"),
        Column("single call, 50 % (ms)", "p50_ms_1"),
        Column("99 % (ms)", "p99_ms_1"),
        Column("steal (%)", "steal_percent"),
    ),
    "reads": (
        Column("read", "read", 18),
        _CLUSTER,
        Column("with", "way", 31),
        Column("50 % (µs)", "p50_us"),
        Column("99 % (µs)", "p99_us"),
        Column("steal (%)", "steal_percent"),
    ),
    "callers": (
        Column("callers", "callers", 20),
        Column("put", "put_share", 4),
        Column("get", "get_share", 4),
        Column("puts per second", "put_per_second"),
        Column("gets per second", "get_per_second"),
        Column("client CPU per get (µs)", "get_client_us"),
        Column("steal (%)", "put_steal_percent"),
        Column("compared with", "peer"),
    ),
    "requests": (
        Column("request", "kind"),
        Column("bytes", "size"),
        Column("node", "at"),
        Column("connections", "connections"),
        _CLUSTER,
        *_LATENCIES,
        Column("client CPU (µs)", "client_us"),
        Column("refused", "refused"),
    ),
    "protocols": (
        Column("request", "kind"),
        Column("TLS", "tls"),
        Column("at a time", "connections"),
        _CLUSTER,
        *_LATENCIES,
    ),
    "coordination": (Column("load", "load", 38), _CLUSTER, *_LATENCIES, _MEMORY, Column("growth (MB)", "growth_mb")),
    "log": (Column("writers", "writers"), *_LATENCIES[:3]),
    "codec": (
        Column("codec", "cluster", 16),
        Column("encode (µs)", "encode_us"),
        Column("decode (µs)", "decode_us"),
        Column("both (µs)", "both_us"),
        Column("bytes", "bytes"),
    ),
    "messages": (
        Column("message", "message", 22),
        Column("bytes", "bytes"),
        Column("bytes as JSON", "json_bytes"),
        Column("saved (%)", "saved_percent"),
    ),
    "proposals": (Column("outstanding", "outstanding"), _CLUSTER, *_LATENCIES, Column("repeated", "failed")),
    "indexes": (
        Column("items", "items"),
        Column("write (ms)", "write_ms"),
        Column("its time at the leader (µs)", "leader_us"),
        Column("page (ms)", "page_ms"),
        Column("leader (MB)", "leader_mb"),
        Column("follower (MB)", "follower_mb"),
        Column("start until it follows (s)", "follows_s"),
        Column("until it is ready (s)", "ready_s"),
    ),
    "live": (
        Column("state", "state"),
        Column("live queries", "queries"),
        Column("writes per second without", "alone_per_second"),
        Column("with them", "per_second"),
        Column("evaluations", "evaluations"),
        Column("result, 50 % (ms)", "p50_ms"),
        Column("slowest (ms)", "max_ms"),
        Column("memory each (kB)", "kb_each"),
        Column("caught up (s)", "caught_up_s"),
    ),
    "overload": (
        Column("node", "at"),
        _CLUSTER,
        Column("successes per second", "per_second"),
        Column("refused", "refused"),
        Column("unknown outcome", "unknown"),
        Column("other errors", "other"),
    ),
    "sqlite": (
        Column("state", "cluster"),
        Column("rows", "rows", 9),
        Column("size (MB)", "size_mb"),
        *(column for column in _LATENCIES if column.key != "p999_ms"),
        Column("per second during snapshots", "copying_per_second"),
        Column("failed commands", "failed"),
        *_COSTS,
        Column("new member (s)", "join_s"),
    ),
    "nodes": (Column("nodes", "nodes"), _CLUSTER, *_LATENCIES, *_COSTS),
    "keys": (
        Column("keys", "keys", 9),
        Column("puts per second", "per_second"),
        Column("CPU per put (µs)", "leader_us"),
        Column("written per put (bytes)", "written_bytes"),
        *_COSTS,
    ),
    "idle": (
        _CLUSTER,
        Column("leader (% of a core)", "leader_percent"),
        Column("follower (% of a core)", "follower_percent"),
        _MEMORY,
    ),
    "kills": (
        _CLUSTER,
        Column("leader", "failure"),
        Column("times", "kills"),
        Column("50 % (s)", "p50_s"),
        Column("longest (s)", "longest_s"),
    ),
    "wan": (
        Column("load", "load", 26),
        Column("loss (%)", "loss_percent"),
        Column("Mbit/s", "mbit"),
        Column("over", "cluster", 4),
        Column("50 % (ms)", "p50_ms"),
        Column("99 % (ms)", "p99_ms"),
        Column("MB/s", "mb_per_second", 4),
        Column("share (%)", "share_percent"),
        Column("time (s)", "snapshot_s"),
        Column("leader CPU (µs)", "leader_us"),
        Column("late (%)", "late_percent"),
    ),
}
"""What each part of the benchmark shows."""


def cells(columns: Sequence[Column], row: Row) -> list[str]:
    """Return a row as it is shown."""
    values = [row.get(column.key, "–") for column in columns]
    return [value if isinstance(value, str) else thousands(value) for value in values]


def load() -> dict[str, Any]:
    """Return the results that are in the documentation: for each part the machine and the rows."""
    path = DIRECTORY / _RESULTS
    return json.loads(path.read_text(encoding="utf-8")) if path.exists() else {}


def save(part: str, about: Mapping[str, str], rows: Sequence[Row]) -> None:
    """Put the results of one part into the documentation, in place of earlier ones, if it shows them."""
    if part in _PRINTED_ONLY:
        return
    results = load()
    results[part] = {"about": about, "rows": [_short(row) for row in rows]}
    DIRECTORY.mkdir(exist_ok=True)
    # A line for each row, so that one can read what has changed.
    parts = []
    for name in (name for name in TABLES if name in results):
        lines = ",\n".join(f"    {json.dumps(row)}" for row in results[name]["rows"])
        parts.append(f'  "{name}": {{"about": {json.dumps(results[name]["about"])}, "rows": [\n{lines}\n  ]}}')
    (DIRECTORY / _RESULTS).write_text("{\n" + ",\n".join(parts) + "\n}\n", encoding="utf-8")
    write()


def write() -> None:
    """Write the tables and charts of the saved results."""
    for name, text in render(load()).items():
        (DIRECTORY / name).write_text(text, encoding="utf-8")
    try:
        for path, text in pages(load()).items():
            path.write_text(text, encoding="utf-8")
    except LookupError as error:  # the benchmark goes on without a peer that is not installed
        print(f"Left out: {error}", file=sys.stderr)


def _short(row: Row) -> Row:
    return {key: round(value, 3) if isinstance(value, float) else value for key, value in row.items()}


def render(results: Mapping[str, Any]) -> dict[str, str]:
    """Return all files that the documentation includes, by their names."""
    files = {
        "machines.csv": _csv(
            ["measured", "machine", "load before", "disk", "versions", "day", "rounds"], _machines(results)
        )
    }
    for part, columns in TABLES.items():
        rows = results.get(part, {}).get("rows")
        if part not in (*_SUMMARIZED, *_PRINTED_ONLY):
            files[f"{part}.csv"] = _table(columns, rows or [{}])  # a table needs a row, even before its measurement
        if part in _CHARTS:
            files[f"{part}.svg"] = _CHARTS[part](rows) if rows else '<svg xmlns="http://www.w3.org/2000/svg"/>\n'
    files["summary.csv"] = _summary({part: found["rows"] for part, found in results.items()})
    return files


def _summary(results: Mapping[str, Sequence[Row]]) -> str:
    """Return our throughput as a multiple of etcd's, by the number of requests at a time."""
    ours: dict[tuple[str, int], float] = {}
    lines: dict[tuple[str, str], dict[int, str]] = {}
    for part in _SUMMARIZED:
        for row in results.get(part, ()):
            size, at = row.get("size", 100), row.get("at", "leader")
            if row["kind"] == "mixed" or (size != 100 and at != "leader"):
                continue
            what = f"{row['kind']}{'' if size == 100 else f' of {size >> 10} KiB'} at {_ROLE_NAMES[at]}"
            what += ", TLS" if row.get("tls") == "yes" else ""
            case = what, row["connections"]
            if row["cluster"] == OURS:
                ours[case] = row["per_second"]
            elif row["cluster"].startswith("etcd"):
                lines.setdefault((what, row["cluster"]), {})[case[1]] = f"{ours[case] / row['per_second']:.2f}"
    counts = sorted({count for line in lines.values() for count in line})
    rows = [[*names, *(line.get(count, "–") for count in counts)] for names, line in lines.items()]
    return _csv(["request", "compared with", *(f"{count} at a time" for count in counts)], rows)


def _table(columns: Sequence[Column], rows: Iterable[Row]) -> str:
    return _csv([column.heading for column in columns], [cells(columns, row) for row in rows])


def _csv(headings: Sequence[str], rows: Sequence[Sequence[str]]) -> str:
    text = io.StringIO()
    csv.writer(text, lineterminator="\n").writerows([headings, *rows])
    return text.getvalue()


def _lines(rows: Sequence[Row], across: str, up: str) -> dict[str, list[tuple[float, float]]]:
    """Return a line for each cluster."""
    names = dict.fromkeys(row.get("cluster", OURS) for row in rows)
    return {name: [(row[across], row[up]) for row in rows if row.get("cluster", OURS) == name] for name in names}


def _draw_requests(rows: Sequence[Row]) -> str:
    small = [row for row in rows if row["size"] == min(row["size"] for row in rows)]
    panels = []
    for (kind, subject), (at, place) in product(_KINDS.items(), _ROLE_NAMES.items()):
        if some := [row for row in small if (row["kind"], row["at"]) == (kind, at)]:
            lines = _lines(some, "connections", "per_second")
            panels.append(Panel(f"{subject} per second at {place}", "connections", lines))
    return draw("Requests per second by the number of connections", panels)


def _draw_proposals(rows: Sequence[Row]) -> str:
    panels = [
        Panel("Commands per second", "outstanding", _lines(rows, "outstanding", "per_second"), logarithmic=True),
        Panel(
            "Processor time of the leader (µs)",
            "outstanding",
            _lines(rows, "outstanding", "leader_us"),
            logarithmic=True,
        ),
    ]
    return draw("Commands per second by the number of outstanding ones", panels)


def _draw_kills(rows: Sequence[Row]) -> str:
    panels = []
    for failure in dict.fromkeys(row["failure"] for row in rows):
        lines = {
            row["cluster"]: [(at, percent) for percent, at in enumerate(row["percentiles_s"])]
            for row in rows
            if row["failure"] == failure
        }
        panels.append(Panel(f"Leader {failure}: writes have resumed (%)", "seconds", lines, even=False))
    return draw("How soon writes resume after the leader has failed", panels)


def _draw_wan(rows: Sequence[Row]) -> str:
    steady = [row for row in rows if row["load"] == rows[0]["load"]]
    panels = [
        Panel(f"{percent} % of puts take at most (ms)", "loss (%)", _lines(steady, "loss_percent", f"p{percent}_ms"))
        for percent in (50, 99)
    ]
    return draw(f"Latency at {rows[0]['load']} by the share of packets that is lost", panels)


_CHARTS: Final[Mapping[str, Callable[[Sequence[Row]], str]]] = {
    "requests": _draw_requests,
    "proposals": _draw_proposals,
    "kills": _draw_kills,
    "wan": _draw_wan,
}


def _machines(results: Mapping[str, Any]) -> list[list[str]]:
    """Return a row for each machine and day, with the parts that were measured there."""
    seen: dict[tuple[str, ...], list[str]] = {}
    for part, found in results.items():
        seen.setdefault(tuple(found["about"].values()), []).append(part)
    return [[", ".join(parts), *about] for about, parts in seen.items()]


if __name__ == "__main__":
    write()
