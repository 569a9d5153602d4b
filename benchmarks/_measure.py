"""Compares clusters by measuring them in alternating rounds, and reporting medians and processor time per request."""

from __future__ import annotations

import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from statistics import median
from typing import Any, Final, TypeVar

from tests.kits.real_nodes.clusters import MeasuredCluster

from ._machine import Steal

__all__ = ["ENCRYPTED", "OURS", "OVER_HTTP", "Meter", "Row", "measure_in_rounds", "memory", "summary"]

OURS: Final = "zlayer-consensus"
"""The name of this checkout's cluster in the results."""
ENCRYPTED: Final = f"{OURS}, TLS"
"""The same, with TLS between the nodes."""
OVER_HTTP: Final = f"{OURS}, HTTP"
"""The same without TLS, and with one HTTP request for each call between the nodes."""
C = TypeVar("C")
Row = dict[str, Any]
"""One result: what was measured, and the figures, with their units in their names."""


def measure_in_rounds(
    clusters: Mapping[str, C], rounds: int, measure: Callable[[C], dict[str, float]]
) -> Iterator[Row]:
    """Measure every cluster once in each round; yield a row for each with its name and the medians."""
    seen: dict[str, list[dict[str, float]]] = {name: [] for name in clusters}
    for _ in range(rounds):
        for name, cluster in clusters.items():
            steal = Steal()
            seen[name].append(measure(cluster) | {"steal_percent": steal.percent()})
    for name, rows in seen.items():
        # A round in which everything was refused has fewer figures.
        keys = dict.fromkeys(key for row in rows for key in row)
        yield {"cluster": name, **{key: median(row[key] for row in rows if key in row) for key in keys}}


def summary(seconds: float, latencies: Sequence[float]) -> dict[str, float]:
    """Return the throughput, and the latencies in milliseconds that 50, 99 and 99.9 % did not exceed.

    :param latencies: in seconds; at least one.
    """
    ordered = sorted(latencies)

    def percentile(share: float) -> float:
        return 1e3 * ordered[min(len(ordered) - 1, int(share * len(ordered)))]

    return {
        "count": len(ordered),
        "per_second": len(ordered) / seconds,
        "p50_ms": percentile(0.5),
        "p99_ms": percentile(0.99),
        "p999_ms": percentile(0.999),
    }


class Meter:
    """Reads the processor time of a cluster's processes, from now on."""

    def __init__(self, cluster: MeasuredCluster) -> None:
        self._cluster = cluster
        self._started = time.monotonic()
        self._before = self._used()

    def _used(self) -> list[float]:
        # What clock_getcpuclockid(3) returns on Linux. It counts all threads of the process.
        return [time.clock_gettime(~self._cluster.pid(node) << 3 | 2) for node in range(self._cluster.nodes)]

    def seconds(self, leader: int) -> tuple[float, float]:
        """Return the processor seconds of the leader, and the mean of the followers."""
        used = [now - before for now, before in zip(self._used(), self._before, strict=True)]
        leading = used.pop(leader)
        return leading, sum(used) / max(1, len(used))

    def per_request(self, leader: int, count: float) -> dict[str, float]:
        """Return microseconds for each of ``count`` requests."""
        leading, following = self.seconds(leader)
        return {"leader_us": 1e6 * leading / count, "follower_us": 1e6 * following / count}

    def share(self, leader: int) -> dict[str, float]:
        """Return the share of one core, in percent."""
        passed = time.monotonic() - self._started
        leading, following = self.seconds(leader)
        return {"leader_percent": 100 * leading / passed, "follower_percent": 100 * following / passed}


def memory(pid: int, field: str = "VmRSS") -> float:
    """Return the megabytes of memory that a process has, or has had at the most (``VmHWM``)."""
    with open(f"/proc/{pid}/status", encoding="ascii") as file:
        [line] = [line for line in file if line.startswith(field)]
    return int(line.split()[1]) * 1024 / 1e6
