"""The parts of the benchmark that need only the toolkit."""

from __future__ import annotations

import argparse
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, Final

from ._checkpoints import measure_checkpoints
from ._codec import measure_codec
from ._database import measure_database
from ._deploy import measure_deploy
from ._hashicorp import missing_hashicorp
from ._large_states import measure_large_states
from ._leases import measure_leases
from ._libraries import LIBRARY_CALLERS, measure_libraries
from ._log_store import measure_log_store
from ._measure import Row
from ._messages import measure_messages
from ._page import PAGE, performance_page
from ._propose import missing_pysyncobj
from ._readme import README, readme
from ._report import CLUSTER, LATENCIES, MEMORY, Column, thousands
from ._survey_page import SURVEY_PAGE, survey_page
from ._toolkit import measure_toolkit

__all__ = ["TABLES", "Suite"]

TABLES: Final[Mapping[str, Sequence[Column]]] = {
    "libraries": (
        Column("library", "cluster", 47),
        Column("syncs", "syncs", 5),
        *(Column(f"{thousands(count)} at a time", f"per_second_{count}") for count in LIBRARY_CALLERS),
        Column("after kill -9 (s)", "failover_s"),
        Column("after SIGSTOP (s)", "silent_s"),
        Column("repeated", "failed"),
        Column("steal (%)", "steal_percent"),
    ),
    "toolkit": (
        Column("callers", "callers"),
        Column("at", "at"),
        Column("commands, transport", "cluster", 22),
        *LATENCIES,
    ),
    "states": (
        Column("objects", "objects", 9),
        Column("shape", "shape", 19),
        CLUSTER,
        Column("longest write (s)", "longest_s"),
        Column("50 % (ms)", "p50_ms"),
        Column("snapshot (s)", "snapshot_s"),
        Column("size (MB)", "size_mb"),
        MEMORY,
    ),
    "deploy": (
        Column("objects", "objects", 9),
        CLUSTER,
        Column("deploy (s)", "total_s"),
        Column("stop (s)", "stop_s"),
        Column("start (s)", "start_s"),
        Column("status --wait (s)", "wait_s"),
        Column("longest write (s)", "longest_s"),
        Column("50 % (ms)", "p50_ms"),
    ),
    "database": (
        Column("size (MB)", "size_mb"),
        Column("start after kill -9 (s)", "killed_s"),
        Column("start after a stop (s)", "stopped_s"),
        Column("rebuild (s)", "rebuild_s"),
        Column("snapshot (s)", "snapshot_s"),
    ),
    "checkpoints": (
        Column("sessions", "sessions"),
        Column("record (kB)", "record_kb"),
        Column("one has changed (ms)", "one_ms"),
        Column("all have changed (ms)", "all_ms"),
    ),
    "leases": (
        Column("leases", "leases"),
        Column("are", "are"),
        Column("held", "held"),
        Column("lost", "lost"),
        Column("writes per second", "per_second"),
        *LATENCIES[1:3],
        Column("leader CPU (µs)", "leader_us"),
    ),
    "log": (Column("writers", "writers"), *LATENCIES[:3]),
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
}
"""What each part shows."""


class Suite:
    """What is measured, and which files the documentation gets from the results. A subclass can add parts."""

    package = "benchmarks"
    tables = TABLES
    printed_only: Sequence[str] = ()
    """The parts that the manual does not show."""
    measured_once: Sequence[str] = ("states", "deploy", "messages")
    """The parts with saved results that ignore ``--rounds``."""

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        """Add the options of single parts. These have none."""

    def missing(self) -> list[str]:
        """Return for each peer why it is left out, or an empty string."""
        return [missing_pysyncobj(), missing_hashicorp()]

    def measure(self, part: str, home: str, options: argparse.Namespace) -> Iterator[Row]:
        """Measure one part, at full size or quickly."""
        quick, seconds = options.quick, options.seconds
        match part:
            case "libraries":
                yield from measure_libraries(home, 1 if quick else options.rounds, seconds / 5 if quick else seconds)
            case "toolkit":
                yield from measure_toolkit(home, options.rounds, seconds / 5 if quick else seconds, options.against)
            case "states":
                yield from measure_large_states(home, 20_000 if quick else 1_000_000, options.against)
            case "deploy":
                yield from measure_deploy(home, 20_000 if quick else 1_000_000, options.against)
            case "database":
                yield from measure_database(home, 1 if quick else options.rounds, (5, 50) if quick else (50, 1000))
            case "checkpoints":
                counts = (1, 100) if quick else (1, 100, 1000, 10_000)
                yield from measure_checkpoints(home, 1 if quick else options.rounds, counts)
            case "leases":
                yield from measure_leases(home, 1 if quick else options.rounds, seconds, quick)
            case "log":
                yield from measure_log_store(home, options.rounds, seconds / 5 if quick else seconds)
            case "codec":
                yield from measure_codec(options.rounds)
            case "messages":
                yield from measure_messages()

    def render(self, results: Mapping[str, Any]) -> dict[str, str]:
        """Return the charts that the documentation includes, by the names of their files. These parts have none."""
        return {}

    def pages(self, results: Mapping[str, Any]) -> dict[Path, str]:
        """Return the text of each page that has figures in it.

        :raises LookupError: if a result is missing.
        """
        return {
            PAGE: performance_page(results, self.tables),
            README: readme(results),
            SURVEY_PAGE: survey_page(results),
        }
