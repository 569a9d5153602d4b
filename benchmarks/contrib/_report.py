"""The tables and charts of the parts with the store or a class."""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from functools import partial
from itertools import product
from typing import Any, Final

from benchmarks._measure import OURS, Row
from benchmarks._readme import find_row, two_digits
from benchmarks._report import CLUSTER, LATENCIES, MEMORY, Column

from ._chart import Panel, draw
from ._payments import CALLERS, WORKERS

__all__ = ["CHARTS", "SUMMARIZED", "TABLES", "beside_services", "summary"]

SUMMARIZED: Final = ("protocols", "requests")
"""The parts whose rows are too many for the manual, which shows only their ratios."""
_NOISE: Final = 0.1
"""Ratios vary by this share from run to run, so a smaller lead is not shown as one."""
_ROLE_NAMES: Final = {"leader": "the leader", "follower": "a follower"}
_KINDS: Final = {"put": "Puts", "get": "Gets", "mixed": "Puts and gets"}
_COSTS: Final = (
    Column("start (s)", "start_s"),
    MEMORY,
    Column("snapshot (s)", "snapshot_s"),
    Column("longest stall (ms)", "stall_ms"),
    Column("most work (ms)", "longest_work_ms"),
)

TABLES: Final[Mapping[str, Sequence[Column]]] = {
    "payments": (
        Column("call", "call"),
        CLUSTER,
        Column("with", "way", 15),
        *(Column(f"{count} at a time", f"per_second_{count}") for count in CALLERS),
        Column(f"{WORKERS} processes", "per_second_workers"),
        Column("single call, 50 % (ms)", "p50_ms_1"),
        Column("99 % (ms)", "p99_ms_1"),
        Column("steal (%)", "steal_percent"),
    ),
    "reads": (
        Column("read", "read", 18),
        CLUSTER,
        Column("with", "way", 31),
        Column("50 % (µs)", "p50_us"),
        Column("99 % (µs)", "p99_us"),
        Column("steal (%)", "steal_percent"),
    ),
    "dqlite": (
        Column("work", "work", 24),
        Column("callers", "callers"),
        Column("per second", "per_second"),
        Column("dqlite's", "peer_per_second"),
        Column("ratio", "ratio"),
        Column("nodes' CPU (µs)", "nodes_us"),
        Column("dqlite's", "peer_nodes_us"),
        Column("steal (%)", "steal_percent"),
        Column("compared with", "peer"),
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
        CLUSTER,
        *LATENCIES,
        Column("client CPU (µs)", "client_us"),
        Column("refused", "refused"),
    ),
    "protocols": (
        Column("request", "kind"),
        Column("TLS", "tls"),
        Column("at a time", "connections"),
        CLUSTER,
        *LATENCIES,
    ),
    "coordination": (Column("load", "load", 38), CLUSTER, *LATENCIES, MEMORY, Column("growth (MB)", "growth_mb")),
    "proposals": (Column("outstanding", "outstanding"), CLUSTER, *LATENCIES, Column("repeated", "failed")),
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
        CLUSTER,
        Column("successes per second", "per_second"),
        Column("refused", "refused"),
        Column("unknown outcome", "unknown"),
        Column("other errors", "other"),
    ),
    "sqlite": (
        Column("state", "cluster"),
        Column("rows", "rows", 9),
        Column("size (MB)", "size_mb"),
        *(column for column in LATENCIES if column.key != "p999_ms"),
        Column("per second during snapshots", "copying_per_second"),
        Column("failed commands", "failed"),
        *_COSTS,
        Column("new member (s)", "join_s"),
    ),
    "nodes": (Column("nodes", "nodes"), CLUSTER, *LATENCIES, *_COSTS),
    "keys": (
        Column("keys", "keys", 9),
        Column("puts per second", "per_second"),
        Column("CPU per put (µs)", "leader_us"),
        Column("written per put (bytes)", "written_bytes"),
        *_COSTS,
    ),
    "idle": (
        CLUSTER,
        Column("leader (% of a core)", "leader_percent"),
        Column("follower (% of a core)", "follower_percent"),
        MEMORY,
    ),
    "kills": (
        CLUSTER,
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
"""What each part shows."""


def beside_services(results: Mapping[str, Any]) -> list[list[str]]:
    """Return the summary of the bundled applications beside PostgreSQL and etcd, with its headings."""
    find = partial(find_row, results)

    def of_class(call: str, way: str) -> list[str]:
        rows = find("payments", OURS, call=call, way="fields"), find("payments", "PostgreSQL", call=call, way=way)
        return [*_contest_cells([[row[f"per_second_{count}"] for row in rows] for count in (1, 256)]), ""]

    def of_store(kind: str) -> list[str]:
        rows = [find("callers", callers=name) for name in ("asyncio, 1 at a time", "asyncio, 256")]
        rates = [[row[f"{kind}_per_second"] / share for share in (1, float(row[f"{kind}_share"]))] for row in rows]
        ours, theirs = _contest_cells(rates)
        return [ours, "", theirs]

    peers = find("payments", "PostgreSQL"), find("requests", "etcd")
    return [
        [
            "Three nodes, two cores; compare only within rows",
            OURS,
            *(row["cluster"].rpartition(".")[0] for row in peers),
        ],
        ["A class's writes per second: 1 / 256 callers", *of_class("payment", "statements")],
        ["The same, against a stored function", *of_class("payment", "stored function")],
        ["A class's reads", *of_class("lookup", "statements")],
        ["The store's writes", *of_store("put")],
        ["The store's reads", *of_store("get")],
    ]


def summary(results: Mapping[str, Sequence[Row]]) -> list[list[str]]:
    """Return our throughput as a multiple of etcd's, by the number of requests at a time, with the headings."""
    ours: dict[tuple[str, int], float] = {}
    lines: dict[tuple[str, str], dict[int, str]] = {}
    for part in SUMMARIZED:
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
    return [["request", "compared with", *(f"{count} at a time" for count in counts)], *rows]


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


CHARTS: Final[Mapping[str, Callable[[Sequence[Row]], str]]] = {
    "requests": _draw_requests,
    "proposals": _draw_proposals,
    "kills": _draw_kills,
    "wan": _draw_wan,
}


def _contest_cells(contests: Sequence[Sequence[float]]) -> list[str]:
    """Return a cell for each system, with its figure in each contest: two digits, and a clear winner in bold."""
    shown = []
    for figures in contests:
        rounded = [two_digits(each) for each in figures]
        *_, second, first = sorted(rounded)
        winner = first if first > second * (1 + _NOISE) else None
        shown.append([f"**{each:,g}**" if each == winner else f"{each:,g}" for each in rounded])
    return [" / ".join(cell) for cell in zip(*shown, strict=True)]
