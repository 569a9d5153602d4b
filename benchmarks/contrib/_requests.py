"""Measures the same client requests against every cluster, in alternating rounds."""

from __future__ import annotations

import itertools
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from typing import Final

import attrs

from benchmarks._measure import Meter, Row, measure_in_rounds, summary
from tests.kits.real_nodes.clusters import HttpCluster

from ._load import send

__all__ = ["CONNECTIONS", "KINDS", "TARGET_ROLES", "Case", "cases", "measure_case", "measure_requests"]

CONNECTIONS: Final = (1, 16, 64, 256)
KINDS: Final = ("put", "get", "mixed")
TARGET_ROLES: Final = ("leader", "follower")
_KEYS = 1000
_BYTES = 64 << 20
"""The most bytes that clients send or receive in one measurement, so that large values do not fill memory and disk."""

_MAX_BYTES_IN_FLIGHT = 32 << 20
"""The most bytes of values that all connections together may have in flight. A node refuses twice as many."""


@attrs.frozen
class Case:
    """One way to use a cluster.

    :ivar kind: ``put``, ``get``, or ``mixed``, which alternates between them.
    :ivar at: ``leader`` or ``follower``: the node that the clients are connected to.
    :ivar size: bytes of a value.
    """

    kind: str
    connections: int
    at: str = "leader"
    size: int = 100


def cases(kinds: Sequence[str], roles: Sequence[str], sizes: Sequence[int], connections: Sequence[int]) -> list[Case]:
    """Return all combinations, except those that have more bytes in flight than a node accepts."""
    return [
        Case(kind, count, at, size)
        for size, at, kind, count in itertools.product(sizes, roles, kinds, connections)
        if size * count <= _MAX_BYTES_IN_FLIGHT
    ]


def measure_requests(
    clusters: Mapping[str, HttpCluster], wanted: Sequence[Case], rounds: int, seconds: float
) -> Iterator[Row]:
    """Measure each case several times alternating between the clusters; yield the medians as soon as they are known.

    :param clusters: running ones, by the names that the results have.
    """
    for size in dict.fromkeys(case.size for case in wanted):
        for cluster in clusters.values():
            _fill(cluster, size)
        for case in (case for case in wanted if case.size == size):
            for row in measure_in_rounds(clusters, rounds, partial(measure_case, case=case, seconds=seconds)):
                yield {**attrs.asdict(case), **row}


def _fill(cluster: HttpCluster, size: int) -> None:
    """Set all keys that are read later."""
    requests = [cluster.put(key, _value(size)) for key in _keys(size)]
    load = send(cluster.address(cluster.leader()), requests, 16, seconds=300, most=len(requests))
    if load.refused:
        raise ConnectionError(f"{type(cluster).__name__} refused to set keys: {dict(load.refused)}")


def _keys(size: int) -> list[bytes]:
    """Return the keys for values of a size: fewer for large ones, because all requests are in memory."""
    return [b"bench-%d-%04d" % (size, number) for number in range(max(16, min(_KEYS, (16 << 20) // size)))]


def _value(size: int) -> bytes:
    return (b"0123456789abcdef" * (size // 16 + 1))[:size]


def measure_case(cluster: HttpCluster, case: Case, seconds: float) -> dict[str, float]:
    """Return the figures of one measurement."""
    leader = cluster.leader()
    address = cluster.address(leader if case.at == "leader" else (leader + 1) % cluster.nodes)
    requests = []
    for number, key in enumerate(_keys(case.size)):
        puts = case.kind == "put" or (case.kind == "mixed" and number % 2 == 0)
        requests.append(cluster.put(key, _value(case.size)) if puts else cluster.get(key))
    most = max(4 * case.connections, _BYTES // case.size)
    send(address, requests, case.connections, seconds / 5, most // 4)  # so that connections and caches are warm
    meter = Meter(cluster)
    load = send(address, requests, case.connections, seconds, most)
    count = len(load.latencies)
    if not count:
        return {"per_second": 0.0, "refused": load.refused.total()}
    return {
        **summary(load.seconds, load.latencies),
        **meter.per_request(leader, count),
        "client_us": 1e6 * load.cpu / count,
        "refused": load.refused.total(),
    }
