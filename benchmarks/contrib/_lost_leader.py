"""How long writes pause when the leader fails under load, with default settings and TLS between the nodes."""

from __future__ import annotations

import os
import signal
import threading
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from time import monotonic, sleep
from typing import Any

from benchmarks._measure import OURS, Row
from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes.clusters import Etcd, HttpCluster, request_json, wait_for

from ._load import send

__all__ = ["measure_lost_leaders"]

_RETRY_SECONDS = 0.01
"""The delay before a client retries a write that was refused."""
_TIMEOUT = 0.05
"""Seconds after which the client tries a new write. etcd would keep one that was sent to a dead leader for 7 s."""


def measure_lost_leaders(directory: str, kills: int, stops: int) -> Iterator[Row]:
    """Yield how long it takes from the failure of a leader until a write at another node is acknowledged.

    :param kills: how often the leader's process is killed.
    :param stops: how often it is suspended instead. To the other nodes, that looks like a machine that has gone silent.
    """
    with Store(os.path.join(directory, "here"), encrypted=True) as ours:
        yield from _measure(OURS, ours, kills, stops)
    if not Etcd.missing():
        with Etcd(os.path.join(directory, "etcd"), peer_tls=True) as etcd:
            yield from _measure(Etcd.name(), etcd, kills, stops)


def _measure(name: str, cluster: HttpCluster, kills: int, stops: int) -> Iterator[Row]:
    yield {"cluster": name, **_row("killed", (_fail(cluster, signal.SIGKILL) for _ in range(kills)))}
    yield {"cluster": name, **_row("silent", (_fail(cluster, signal.SIGSTOP) for _ in range(stops)))}


def _row(failure: str, seconds: Iterable[float]) -> Row:
    ordered = sorted(seconds)

    def percentile(percent: float) -> float:
        return round(ordered[min(len(ordered) - 1, int(percent * len(ordered) / 100))], 3)

    return {
        "failure": failure,
        "kills": len(ordered),
        "p50_s": percentile(50),
        "longest_s": percentile(100),
        "percentiles_s": [percentile(percent) for percent in range(101)],
    }


def _fail(cluster: HttpCluster, sig: int) -> float:
    """Send a signal to the leader under load; return the seconds until the next write, and restart the node."""
    cluster.wait_ready()
    leader = cluster.leader()
    other = cluster.address((leader + 1) % cluster.nodes)

    def written() -> Any:
        return request_json(other, "/v3/kv/put", {"key": "a2V5"}, _TIMEOUT)

    wait_for(written)
    with _load(cluster, leader):
        sleep(0.5)
        os.kill(cluster.pid(leader), sig)
        failed = monotonic()
        sleep(_RETRY_SECONDS)  # so that the old leader cannot commit the write
        wait_for(written, pause=_RETRY_SECONDS)
        seconds = monotonic() - failed
        os.kill(cluster.pid(leader), signal.SIGKILL)
    cluster.restart(leader)
    return seconds


@contextmanager
def _load(cluster: HttpCluster, node: int) -> Iterator[None]:
    """Send puts to a node on 16 connections, until it is killed."""

    def run() -> None:
        with suppress(OSError):
            send(cluster.address(node), [cluster.put(b"load", bytes(100))], 16, seconds=60)

    thread = threading.Thread(target=run, daemon=True)
    thread.start()
    yield
    thread.join()
