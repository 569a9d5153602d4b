"""Measures the processor time and memory of idle clusters."""

from __future__ import annotations

import time
from collections.abc import Iterator, Mapping

from benchmarks._measure import Meter, Row, memory
from tests.kits.real_nodes.clusters import HttpCluster

__all__ = ["measure_idle"]

_SETTLE_SECONDS = 5.0
"""How long to wait for the work that a cluster does only after it starts."""


def measure_idle(clusters: Mapping[str, HttpCluster], seconds: float) -> Iterator[Row]:
    """Yield processor time and memory of each cluster, all of them idle at the same time."""
    time.sleep(_SETTLE_SECONDS)
    leaders = {name: cluster.leader() for name, cluster in clusters.items()}
    meters = {name: Meter(cluster) for name, cluster in clusters.items()}
    time.sleep(seconds)
    for name, cluster in clusters.items():
        shares = meters[name].share(leaders[name])
        yield {"cluster": name, **shares, "memory_mb": max(memory(cluster.pid(node)) for node in range(cluster.nodes))}
