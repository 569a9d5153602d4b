"""Measures what idle leases cost a write, and how many renewing holders a cluster carries."""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import ExitStack
from functools import partial
from typing import Any, Final

from tests.kits.real_nodes.clusters import ZLayer, request_json

from ._leased import APPLICATION
from ._measure import Meter, Row, measure_in_rounds

__all__ = ["measure_leases"]

_IDLE: Final = (0, 10, 10_000)
_HOLDERS: Final = (1000, 3000, 10_000, 30_000)
_TTL: Final = 10
"""The default of ``while_leased``."""
_TIMEOUT: Final = 600.0


def measure_leases(directory: str, rounds: int, seconds: float, quick: bool) -> Iterator[Row]:
    """Yield a row for each number of idle leases, and then of holders, until these no longer keep their leases."""
    yield from _beside_idle_leases(directory, rounds, seconds)

    for count in _HOLDERS[:1] if quick else _HOLDERS:
        row = _beside_holders(f"{directory}/holders-{count}", count, seconds if quick else 2 * _TTL)
        yield row
        if row["lost"] or row["held"] < count:
            return


def _beside_idle_leases(directory: str, rounds: int, seconds: float) -> Iterator[Row]:
    clusters: dict[str, ZLayer] = {}
    with ExitStack() as stack:
        for count in _IDLE:
            nodes = stack.enter_context(ZLayer(f"{directory}/idle-{count}", application=APPLICATION))
            nodes.wait_ready()
            granted = _run(nodes, nodes.leader(), "grant", count)
            clusters[f"{granted} idle leases"] = nodes

        rows = measure_in_rounds(clusters, rounds, partial(_write, seconds=seconds))
        for count, row in zip(_IDLE, rows, strict=True):
            yield {"leases": count, "are": "idle", **row}


def _beside_holders(directory: str, count: int, seconds: float) -> Row:
    with ZLayer(directory, application=APPLICATION) as nodes:
        nodes.wait_ready()
        follower = (nodes.leader() + 1) % nodes.nodes
        _run(nodes, follower, "hold", count, _TTL)

        writes = _write(nodes, seconds)
        return {"leases": count, "are": "renewed", **writes, **_run(nodes, follower, "holders")}


def _write(nodes: ZLayer, seconds: float) -> dict[str, float]:
    """Measure one caller in the leader's process, after a warm-up."""
    leader = nodes.leader()
    _run(nodes, leader, "write", seconds / 5)

    meter = Meter(nodes)
    found = _run(nodes, leader, "write", seconds)
    return {**found, **meter.per_request(leader, found["count"])}


def _run(nodes: ZLayer, node: int, job: str, *arguments: object) -> Any:
    """Run a job inside a node, and return its result."""
    found = request_json(nodes.address(node), f"/app/{job}", arguments, _TIMEOUT)
    if found is None:
        raise RuntimeError(f"the job {job} has failed: {nodes.processes.nodes[node + 1].last_log_line()}")
    return found
