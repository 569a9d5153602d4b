"""All parts of the benchmark: those of the toolkit, and those with the store or a class."""

from __future__ import annotations

import argparse
import os
from collections.abc import Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path
from typing import Any, Final

from benchmarks._figures import simple_table, with_figures
from benchmarks._measure import ENCRYPTED, OURS, Row
from benchmarks._report import cells
from benchmarks._suite import Suite
from tests import ROOT
from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes.clusters import Etcd, HttpCluster

from ._beside_dqlite import measure_beside_dqlite
from ._clients import measure_callers
from ._coordination import measure_coordination
from ._idle import measure_idle
from ._indexes import measure_indexes
from ._live_queries import measure_live_queries
from ._lost_leader import measure_lost_leaders
from ._overload import measure_overload
from ._payments import measure_payments, missing_postgresql
from ._proposals import measure_proposals
from ._protocols import measure_protocols, missing_h2load
from ._reads import measure_reads
from ._report import CHARTS, SUMMARIZED, TABLES, beside_services, summary
from ._requests import CONNECTIONS, KINDS, TARGET_ROLES, cases, measure_requests
from ._sizes import measure_keys, measure_nodes
from ._sqlite import measure_sqlite
from ._wan import measure_wan, missing_wan

__all__ = ["FullSuite"]

_PAGE: Final = ROOT / "docs/contrib/contrib-performance.rst"
_IN_PAGE: Final = ("payments", "reads", "dqlite", "callers", "proposals", "overload", "indexes")
"""The parts whose tables are written into that page."""


class FullSuite(Suite):
    package = "benchmarks.contrib"
    tables = {**Suite.tables, **TABLES}
    printed_only = ("coordination", "live", "sqlite", "keys")
    measured_once = (*Suite.measured_once, "indexes", "overload", "idle", "kills", "wan")

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        requests = parser.add_argument_group(
            "requests", "lists with commas; with --quick, puts and gets of 100 bytes at the leader"
        )
        requests.add_argument("--kinds", type=partial(_words, KINDS), help=", ".join(KINDS))
        requests.add_argument("--connections", type=_numbers, default=CONNECTIONS)
        requests.add_argument("--at", type=partial(_words, TARGET_ROLES), help=", ".join(TARGET_ROLES))
        requests.add_argument("--sizes", type=_numbers, help="bytes of a value")

    def missing(self) -> list[str]:
        return [*super().missing(), Etcd.missing(), missing_h2load(), missing_postgresql(), missing_wan()]

    def measure(self, part: str, home: str, options: argparse.Namespace) -> Iterator[Row]:
        quick, seconds = options.quick, options.seconds
        match part:
            case "payments":
                accounts, duration = (1000, seconds / 5) if quick else (100_000, seconds)
                yield from measure_payments(home, accounts, options.rounds, duration, options.against)
            case "reads":
                yield from measure_reads(
                    home, 1000 if quick else 100_000, options.rounds, seconds / (10 if quick else 2)
                )
            case "dqlite":
                yield from measure_beside_dqlite(home, 1 if quick else options.rounds, seconds / (10 if quick else 2))
            case "callers":
                yield from measure_callers(home, options.rounds, seconds / 5 if quick else seconds)
            case "requests":
                kinds = options.kinds or (["put", "get"] if quick else KINDS)
                at = options.at or (["leader"] if quick else TARGET_ROLES)
                sizes = options.sizes or ([100] if quick else [100, 4 << 10, 256 << 10])
                wanted = cases(kinds, at, sizes, options.connections)
                with _clusters(home, options.against) as clusters:
                    yield from measure_requests(clusters, wanted, options.rounds, seconds)
            case "protocols":
                yield from measure_protocols(home, options.connections, options.rounds, seconds)
            case "coordination":
                watchers, leases = (100, 1000) if quick else (1000, 10_000)
                yield from measure_coordination(home, watchers, leases, options.rounds, seconds)
            case "proposals":
                yield from measure_proposals(home, options.rounds, seconds, options.against)
            case "indexes":
                yield from measure_indexes(home, [1000, 50_000] if quick else [1000, 10**6])
            case "live":
                yield from measure_live_queries(home, 500 if quick else 10_000, (1 if quick else 5) * seconds)
            case "overload":
                yield from measure_overload(home, (10 if quick else 20) * seconds, options.against)
            case "sqlite":
                applications = ["objects", "small"] if quick else ["objects", "small", "million", "large"]
                yield from measure_sqlite(home, applications, (3 if quick else 10) * seconds)
            case "nodes":
                yield from measure_nodes(home, [3] if quick else [3, 5, 7], options.rounds, seconds)
            case "keys":
                counts = [1000, 10_000] if quick else [1000, 100_000, 1_000_000]
                yield from measure_keys(home, counts, (1 if quick else 10) * seconds)
            case "idle":
                # Python compiles the modules at their first import, and the process keeps the memory that this takes.
                with _clusters(os.path.join(home, "first"), options.against, also_encrypted=True):
                    pass
                with _clusters(home, options.against, also_encrypted=True) as clusters:
                    yield from measure_idle(clusters, 10 if quick else 60)
            case "kills":
                yield from measure_lost_leaders(home, *((3, 1) if quick else (30, 10)))
            case "wan":
                yield from measure_wan(home, 0.1 if quick else 1.0)
            case _:
                yield from super().measure(part, home, options)

    def render(self, results: Mapping[str, Any]) -> dict[str, str]:
        files = {}
        for part, chart in CHARTS.items():
            rows = results.get(part, {}).get("rows")
            files[f"{part}.svg"] = chart(rows) if rows else '<svg xmlns="http://www.w3.org/2000/svg"/>\n'
        return files

    def pages(self, results: Mapping[str, Any]) -> dict[Path, str]:
        return {**super().pages(results), _PAGE: _page(results)}


def _page(results: Mapping[str, Any]) -> str:
    """Return contrib's page on performance, with the figures of these results."""
    tables = {
        "services": beside_services(results),
        "summary": summary({part: results[part]["rows"] for part in SUMMARIZED}),
    }
    for part in results.keys() & _IN_PAGE:
        columns = TABLES[part]
        headings = [column.heading for column in columns]
        tables[part] = [headings, *(cells(columns, row) for row in results[part]["rows"])]

    text = _PAGE.read_text(encoding="utf-8")
    for name, (headings, *rows) in tables.items():
        text = with_figures(text, name, simple_table(headings, rows))
    return text


@contextmanager
def _clusters(home: str, against: str | None, *, also_encrypted: bool = False) -> Iterator[dict[str, HttpCluster]]:
    """Start a three-node cluster of each kind, and stop them afterwards."""
    clusters: dict[str, HttpCluster] = {}
    with ExitStack() as stack:

        def start(name: str, cluster: HttpCluster) -> None:
            clusters[name] = stack.enter_context(cluster)
            cluster.wait_ready()  # otherwise the next cluster may pick the same ports

        start(OURS, Store(os.path.join(home, "here")))
        if also_encrypted:
            start(ENCRYPTED, Store(os.path.join(home, "tls"), encrypted=True))
        if against:
            start("against", Store(os.path.join(home, "against"), source=against))
        if not Etcd.missing():
            start(Etcd.name(), Etcd(os.path.join(home, "etcd")))
        yield clusters


def _words(allowed: Sequence[str], text: str) -> list[str]:
    words = text.split(",")
    if unknown := [word for word in words if word not in allowed]:
        raise argparse.ArgumentTypeError(f"{unknown[0]!r} is not one of {', '.join(allowed)}")
    return words


def _numbers(text: str) -> list[int]:
    return [int(each) for each in text.split(",")]
