"""What a state in SQLite costs as it grows, beside the same commands on plain objects."""

from __future__ import annotations

import os
import shutil
import time
from collections import Counter
from collections.abc import Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial

from benchmarks._machine import Steal
from benchmarks._measure import Row, memory
from benchmarks._propose import Embedded, measure_outstanding
from tests.kits.real_nodes.clusters import request_json, wait_for

from ._buckets import BUCKETS

__all__ = ["measure_sqlite"]

_OUTSTANDING = 256
_TIMEOUT = 1800.0


def measure_sqlite(directory: str, applications: Sequence[str], seconds: float) -> Iterator[Row]:
    """Yield a row for each of the applications in ``_buckets``.

    The clusters run one after another, because the snapshots and digests of one would slow down the others.

    :param seconds: how long commands are proposed.
    """
    for name in applications:
        home = os.path.join(directory, name)
        with Embedded(home, f"{__package__}._buckets:{name}") as cluster:
            cluster.wait_ready()
            os.sync()  # or the writing back of the migration would count as a cost of snapshots
            row: Row = {"cluster": "objects" if name == "objects" else "SQLite", "rows": BUCKETS[name]}
            row["copying_per_second"], failed = _rate_while_copying(cluster)
            steal = Steal()
            row |= measure_outstanding(cluster, _OUTSTANDING, seconds, may_fail=True)
            row |= {"steal_percent": steal.percent(), "failed": failed + row["failed"]}
            row |= _snapshot(cluster)
            loops = [cluster.status(node)["loop"] for node in range(cluster.nodes)]
            row["stall_ms"] = 1000 * max(loop["longest"] for loop in loops)
            row["longest_work_ms"] = 1000 * max(loop["longest_work"] for loop in loops)
            peak = _peak_memory(cluster)
            row |= {"start_s": _restart_follower(cluster), "join_s": _join(cluster)}
            row["memory_mb"] = max(peak, _peak_memory(cluster))
        shutil.rmtree(home)
        yield row


def _rate_while_copying(cluster: Embedded) -> tuple[float, int]:
    """Propose while all nodes take a snapshot, and then until all have taken a digest.

    Both are rare in a large database, so they would distort a measurement of a few seconds.

    :return: the commands per second during the snapshots, and how many commands have failed in all.
    """
    nodes = range(cluster.nodes)
    failed = _propose(cluster)["failed"]
    total, started = Counter[str](), time.monotonic()
    with ThreadPoolExecutor() as threads:
        snapshots = threads.map(partial(_take_snapshot, cluster), nodes)
        all_taken = threads.submit(list, snapshots)
        while not total or not all_taken.done():
            total += _propose(cluster)
        all_taken.result()
    rate = total["applied"] / (time.monotonic() - started)

    def have_digests() -> bool:
        total.update(_propose(cluster))
        return all(cluster.status(node).get("digest", {}).get("index") for node in nodes)

    wait_for(have_digests, _TIMEOUT)
    return rate, failed + total["failed"]


def _propose(cluster: Embedded) -> Counter[str]:
    """Keep commands outstanding for a moment, and return how many were ``applied`` and how many have ``failed``."""
    found = cluster.propose(cluster.leader(), _OUTSTANDING, 0.2)
    if not found:
        raise ConnectionError("the cluster has not applied the commands within a minute")
    return Counter(applied=found["count"], failed=found["failed"])


def _take_snapshot(cluster: Embedded, node: int) -> None:
    if not request_json(cluster.address(node), "/v1/snapshot", {}, timeout=_TIMEOUT):
        raise ConnectionError(f"node {node + 1} took no snapshot")


def _peak_memory(cluster: Embedded) -> float:
    return max(memory(cluster.pid(node), "VmHWM") for node in range(cluster.nodes))


def _snapshot(cluster: Embedded) -> Row:
    """Return the time and size of a snapshot that the leader takes while no commands arrive."""
    leader, started = cluster.leader(), time.monotonic()
    _take_snapshot(cluster, leader)
    return {"snapshot_s": time.monotonic() - started, "size_mb": cluster.status(leader)["snapshot_bytes"] / 1e6}


def _restart_follower(cluster: Embedded) -> float:
    """Kill a follower, and return the seconds from its start until it is ready."""
    follower = (cluster.leader() + 1) % cluster.nodes
    cluster.processes.kill(follower + 1)
    started = time.monotonic()
    cluster.restart(follower)
    cluster.wait_ready()
    return time.monotonic() - started


def _join(cluster: Embedded) -> float:
    """Add a learner with an empty directory, and return the seconds until it is ready."""
    leader = cluster.leader()
    new = cluster.processes.add_node()
    wait_for(lambda: cluster.status(new.node_id - 1))
    started = time.monotonic()
    member = {
        "id": new.node_id,
        "role": "learner",
        "peer_address": new.peer_address,
        "client_address": new.client_address,
    }
    if not request_json(cluster.address(leader), "/v1/members", member, timeout=_TIMEOUT):
        raise ConnectionError("the leader has not added the new member")
    cluster.nodes += 1
    cluster.wait_ready()
    return time.monotonic() - started
