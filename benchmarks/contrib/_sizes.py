"""Measures a node's resource use as its cluster and its state grow."""

from __future__ import annotations

import os
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from random import Random

from benchmarks._measure import ENCRYPTED, OURS, OVER_HTTP, Meter, Row, measure_in_rounds, memory
from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes.clusters import Etcd, HttpCluster, post, request_json

from ._load import send
from ._requests import Case, measure_case

__all__ = ["measure_keys", "measure_nodes", "snapshot_and_stalls"]

_BATCH = 100
"""Keys in one transaction while the store is filled, and transactions that are in memory at a time."""


def measure_nodes(directory: str, counts: Sequence[int], rounds: int, seconds: float) -> Iterator[Row]:
    """Yield the time to start clusters of these sizes, and what they do with puts on 64 connections at the leader."""
    kinds: dict[str, Callable[[str, int], HttpCluster]] = {
        OURS: Store,
        ENCRYPTED: partial(Store, encrypted=True),
        OVER_HTTP: partial(Store, transport="http"),
    }
    if not Etcd.missing():
        kinds[Etcd.name()] = Etcd
    for count in counts:
        with ExitStack() as stack:
            clusters, starts = {}, {}
            for number, (name, kind) in enumerate(kinds.items()):
                started = time.monotonic()
                clusters[name] = stack.enter_context(kind(os.path.join(directory, f"{count}-{number}"), count))
                clusters[name].wait_ready()
                starts[name] = time.monotonic() - started
            for row in measure_in_rounds(
                clusters, rounds, partial(measure_case, case=Case("put", 64), seconds=seconds)
            ):
                cluster = clusters[row["cluster"]]
                most = max(memory(cluster.pid(node)) for node in range(count))
                more = snapshot_and_stalls(cluster) if isinstance(cluster, Store) else {}
                yield {"nodes": count, **row, "start_s": starts[row["cluster"]], "memory_mb": most, **more}


def measure_keys(directory: str, counts: Sequence[int], seconds: float) -> Iterator[Row]:
    """Yield what a node takes with so many keys, each with a value of 100 bytes: for puts, a snapshot and a start.

    :param seconds: the least time for which puts are measured.
    """
    for count in counts:
        with Store(os.path.join(directory, f"keys-{count}"), 1) as cluster:
            cluster.wait_ready()
            for first in range(0, count, _BATCH**2):
                _put(cluster, range(first, min(first + _BATCH**2, count)))
            row = {"keys": count, **_cost_of_puts(cluster, count, seconds)}
            row |= {**snapshot_and_stalls(cluster), "memory_mb": memory(cluster.pid(0))}
            _stop(cluster)
            yield {**row, "start_s": _restart(cluster)}


def snapshot_and_stalls(cluster: Store) -> Row:
    """Return how long a snapshot of the leader takes, and the longest delay of its event loop since its start."""
    leader = cluster.leader()
    started = time.monotonic()
    if not request_json(cluster.address(leader), "/v1/snapshot", {}, timeout=600):
        raise ConnectionError("the leader took no snapshot")
    seconds = time.monotonic() - started
    loop = cluster.status(leader)["loop"]
    return {"snapshot_s": seconds, "stall_ms": 1000 * loop["longest"], "longest_work_ms": 1000 * loop["longest_work"]}


def _cost_of_puts(cluster: Store, keys: int, seconds: float) -> Row:
    """Overwrite random keys from the end of one snapshot to the end of a later one, and return the cost of a put."""
    random = Random(keys)

    def put_some() -> tuple[int, float]:
        requests = [cluster.put(b"key-%08d" % random.randrange(keys), random.randbytes(100)) for _ in range(2000)]
        load = send(cluster.address(0), requests, 64, seconds=600, most=len(requests))
        if load.refused:
            raise ConnectionError(f"puts were refused: {dict(load.refused)}")
        return len(requests), load.seconds

    with ThreadPoolExecutor() as threads:
        first = threads.submit(snapshot_and_stalls, cluster)
        while not first.done():
            put_some()
        first.result()
    meter, written = Meter(cluster), _written_bytes(cluster.pid(0))
    puts, passed = 0, 0.0
    before = after = cluster.status(0)["snapshot"]
    while passed < seconds or before == after:
        count, taken = put_some()
        puts, passed = puts + count, passed + taken
        before, after = after, cluster.status(0)["snapshot"]
    return {
        "per_second": puts / passed,
        "leader_us": meter.per_request(0, puts)["leader_us"],
        "written_bytes": (_written_bytes(cluster.pid(0)) - written) / puts,
    }


def _written_bytes(pid: int) -> int:
    """Return how many bytes a process has written to files."""
    # Not write_bytes: it counts a whole page of the cache, which can have 2 MiB, for each small write.
    with open(f"/proc/{pid}/io", encoding="ascii") as file:
        return next(int(line.split()[1]) for line in file if line.startswith("wchar"))


def _put(cluster: Store, numbers: range) -> None:
    """Set keys with these numbers."""
    transactions = []
    for first in numbers[::_BATCH]:
        some = range(first, min(first + _BATCH, numbers.stop))
        puts = [{"request_put": {"key": _b64(b"key-%08d" % each), "value": _b64(b"%0100d" % each)}} for each in some]
        transactions.append(post("/v3/kv/txn", {"success": puts}))
    load = send(cluster.address(0), transactions, min(4, len(transactions)), seconds=600, most=len(transactions))
    if load.refused:
        raise ConnectionError(f"the keys {numbers} were refused: {dict(load.refused)}")


def _stop(cluster: Store) -> None:
    """Stop a single-node cluster gracefully."""
    cluster.processes.stop(timeout=60)


def _restart(cluster: Store) -> float:
    """Start a cluster of one node again, and return the seconds until it is ready."""
    started = time.monotonic()
    cluster.processes.restart(1)
    cluster.wait_ready()
    return time.monotonic() - started


def _b64(data: bytes) -> str:
    return b64encode(data).decode()
