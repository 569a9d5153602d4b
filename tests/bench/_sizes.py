"""What a node takes as its cluster, its state and its log grow."""

from __future__ import annotations

import os
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack
from functools import partial

from tests.acceptance.large_log import APPLICATION, RAFT, STORAGE, fill_stopped

from ._clusters import Etcd, HttpCluster, ZLayer, ask, post
from ._load import send
from ._measure import ENCRYPTED, OURS, OVER_HTTP, Row, by_turns, memory
from ._requests import Case, measure_case

__all__ = ["measure_entries", "measure_keys", "measure_nodes", "snapshot_and_stalls"]

_BATCH = 100
"""Keys in one transaction while the store is filled, and transactions that are in memory at a time."""


def measure_nodes(directory: str, counts: Sequence[int], rounds: int, seconds: float) -> Iterator[Row]:
    """Yield the time to start clusters of these sizes, and what they do with puts on 64 connections at the leader."""
    kinds: dict[str, Callable[[str, int], HttpCluster]] = {
        OURS: ZLayer,
        ENCRYPTED: partial(ZLayer, encrypted=True),
        OVER_HTTP: partial(ZLayer, transport="http"),
    }
    if not Etcd.missing():
        kinds[Etcd.name()] = Etcd
    for count in counts:
        with ExitStack() as stack:
            clusters, starts = {}, {}
            for number, (name, kind) in enumerate(kinds.items()):
                began = time.monotonic()
                clusters[name] = stack.enter_context(kind(os.path.join(directory, f"{count}-{number}"), count))
                clusters[name].wait_ready()
                starts[name] = time.monotonic() - began
            for row in by_turns(clusters, rounds, partial(measure_case, case=Case("put", 64), seconds=seconds)):
                cluster = clusters[row["cluster"]]
                most = max(memory(cluster.pid(node)) for node in range(count))
                more = snapshot_and_stalls(cluster) if isinstance(cluster, ZLayer) else {}
                yield {"nodes": count, **row, "start_s": starts[row["cluster"]], "memory_mb": most, **more}


def measure_keys(directory: str, counts: Sequence[int]) -> Iterator[Row]:
    """Yield what a node takes with so many keys, each with a value of 100 bytes, and for a snapshot of them."""
    for count in counts:
        with ZLayer(os.path.join(directory, f"keys-{count}"), 1) as cluster:
            cluster.wait_ready()
            for first in range(0, count, _BATCH**2):
                _put(cluster, range(first, min(first + _BATCH**2, count)))
            row = {"keys": count, **snapshot_and_stalls(cluster), "memory_mb": memory(cluster.pid(0))}
            _end(cluster)
            yield {**row, "start_s": _restart(cluster)}


def measure_entries(directory: str, counts: Sequence[int]) -> Iterator[Row]:
    """Yield what a node takes whose log has so many entries, all of them in its last snapshot."""
    for count in counts:
        home = os.path.join(directory, f"entries-{count}")
        with ZLayer(home, 1, raft=RAFT, storage=STORAGE, application=APPLICATION) as cluster:
            cluster.wait_ready()
            _end(cluster)
            data = os.path.join(cluster.processes.nodes[1].directory, "data")
            fill_stopped(data, count, STORAGE["segment_bytes"])
            row = {"entries": count, "start_s": _restart(cluster), **snapshot_and_stalls(cluster)}
            yield {**row, "memory_mb": memory(cluster.pid(0), "VmHWM")}


def snapshot_and_stalls(cluster: ZLayer) -> Row:
    """Return how long a snapshot of the leader takes, and the longest delay of its event loop since its start."""
    leader = cluster.leader()
    began = time.monotonic()
    if not ask(cluster.address(leader), "/v1/snapshot", {}, timeout=600):
        raise ConnectionError("the leader took no snapshot")
    seconds = time.monotonic() - began
    loop = cluster.status(leader)["loop"]
    return {"snapshot_s": seconds, "stall_ms": 1000 * loop["longest"], "longest_work_ms": 1000 * loop["longest_work"]}


def _put(cluster: ZLayer, numbers: range) -> None:
    """Set keys with these numbers."""
    transactions = []
    for first in numbers[::_BATCH]:
        some = range(first, min(first + _BATCH, numbers.stop))
        puts = [{"request_put": {"key": _b64(b"key-%08d" % each), "value": _b64(b"%0100d" % each)}} for each in some]
        transactions.append(post("/v3/kv/txn", {"success": puts}))
    load = send(cluster.address(0), transactions, min(4, len(transactions)), seconds=600, most=len(transactions))
    if load.refused:
        raise ConnectionError(f"the keys {numbers} were refused: {dict(load.refused)}")


def _end(cluster: ZLayer) -> None:
    """Stop a cluster of one node in order."""
    cluster.processes.stop(timeout=60)


def _restart(cluster: ZLayer) -> float:
    """Start a cluster of one node again, and return the seconds until it is ready."""
    began = time.monotonic()
    cluster.processes.restart(1)
    cluster.wait_ready()
    return time.monotonic() - began


def _b64(data: bytes) -> str:
    return b64encode(data).decode()
