"""Three nodes with round trips of 80 ms and lossy links, over TCP and over QUIC."""

from __future__ import annotations

import asyncio
import os
import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from functools import partial
from importlib.util import find_spec
from pathlib import Path

from benchmarks._measure import Meter, Row, summary
from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.network.wan import MISSING, Link, Wan, WanCluster
from tests.kits.real_nodes.clusters import request_json, wait_for
from zlayer_consensus._config.tables import TRANSPORTS

from ._load import Load, send

__all__ = ["measure_wan", "missing_wan"]

_LARGE = 64 << 10
_THIN = 20e6
"""Bits per second of the links for bulk. The others have 100 Mbit/s."""


def missing_wan() -> str:
    """Return why this part cannot be measured here, if it cannot."""
    return MISSING and f"wan: {MISSING}"


class _WanNodes(Store):
    """Nodes on hosts of their own, with CUBIC as the system's default. The load reaches each without delay."""

    def __init__(self, directory: str, wan: Wan, transport: str) -> None:
        os.makedirs(directory)
        self.nodes, self.wan, self.transport = 3, wan, transport
        # Only the snapshot that is asked for, and no entries that could replace it.
        raft = {"snapshot_logs_since_last": 1 << 30, "max_in_snapshot_log_to_keep": 0}
        self.processes = WanCluster(
            directory, None, application=self.application, wan=wan, transport=transport, raft=raft
        )
        self.processes.start(self.nodes)

    def followers(self) -> list[int]:
        """Return the followers that are running."""
        leader = self.leader()
        return [node for node in range(self.nodes) if node != leader and self.processes.nodes[node + 1].running]

    def large_puts(self, keys: int = 1) -> list[bytes]:
        """Return puts of new keys, with values that cannot be compressed."""
        return [self.put(os.urandom(8).hex().encode(), os.urandom(_LARGE)) for _ in range(keys)]


def measure_wan(directory: str, scale: float) -> Iterator[Row]:
    """Yield a row for each load and transport.

    :param scale: a factor for all durations and for the size of the snapshot. With 1, this takes four to five minutes.
    """
    if MISSING:
        return
    transports = {"TCP": "stream"} | ({"QUIC": "quic"} if "quic" in TRANSPORTS and find_spec("aioquic") else {})
    steady = partial(_steady, per_second=200, seconds=8 * scale)
    cases: list[tuple[str, Link, Callable[[_WanNodes], Row]]] = [
        *(("200 puts/s", Link(loss=loss), steady) for loss in (0.0, 0.01, 0.03, 0.05)),
        ("one client", Link(loss=0.05), partial(_one_client, seconds=30 * scale)),
        ("100 puts/s at a follower", Link(), partial(_steady, per_second=100, seconds=5 * scale, at_follower=True)),
        ("64 KiB values", Link(loss=0.03, rate=_THIN), partial(_bulk, seconds=10 * scale)),
        ("64 KiB values beside CUBIC", Link(rate=_THIN), partial(_share, seconds=15 * scale)),
        ("snapshot", Link(loss=0.03), partial(_snapshot, size=20e6 * scale)),
    ]
    with ExitStack() as stack:
        clusters = {
            name: stack.enter_context(_WanNodes(f"{directory}/{name}", stack.enter_context(Wan(Link())), transport))
            for name, transport in transports.items()
        }
        for cluster in clusters.values():
            cluster.wait_ready()
            _warm_up(cluster)
        for load, link, measure in cases:
            for name, cluster in clusters.items():
                before = cluster.wan.change(link)
                row = measure(cluster)
                counted = cluster.wan.change(Link()) - before
                late = 100 * counted["late"] / counted["packets"]
                links = {"loss_percent": round(100 * link.loss), "mbit": link.rate / 1e6, "late_percent": late}
                yield {"load": load, "cluster": name, **links, **row}


def _warm_up(cluster: _WanNodes) -> None:
    """Write at each node until its connections are open, and are of the transport that is to be measured."""

    def opened() -> bool:
        before = cluster.wan.counters()
        for node in range(cluster.nodes):
            send(cluster.address(node), [cluster.put(b"key", bytes(1000))], 4, seconds=0.5)
        counted = cluster.wan.counters() - before
        return cluster.transport != "quic" or counted["udp_bytes"] > 4 * counted["tcp_bytes"]

    wait_for(opened, seconds=20)


def _checked(load: Load) -> Load:
    if load.refused:
        raise ConnectionError(f"puts have failed, by status: {dict(load.refused)}")
    return load


def _one_client(cluster: _WanNodes, seconds: float) -> Row:
    leader, meter = cluster.leader(), Meter(cluster)
    latencies = _checked(send(cluster.address(leader), [cluster.put(b"key", bytes(100))], 1, seconds)).latencies
    return summary(seconds, latencies) | meter.per_request(leader, len(latencies))


def _steady(cluster: _WanNodes, per_second: int, seconds: float, *, at_follower: bool = False) -> Row:
    """Send puts at a fixed rate, however long the earlier ones take."""
    leader, meter = cluster.leader(), Meter(cluster)
    address = cluster.address(cluster.followers()[0] if at_follower else leader)
    request = cluster.put(b"key", bytes(100))
    idle: list[tuple[asyncio.StreamReader, asyncio.StreamWriter]] = []

    async def put() -> float:
        start = time.monotonic()
        reader, writer = idle.pop() if idle else await asyncio.open_connection(*address)
        writer.write(request)
        head = (await reader.readuntil(b"\r\n\r\n")).lower()
        body = await reader.readexactly(int(head.partition(b"content-length:")[2].split()[0]))
        if head.split()[1] != b"200":
            raise ConnectionError(f"a put has failed: {body!r}")
        idle.append((reader, writer))
        return time.monotonic() - start

    async def run() -> list[float]:
        start, puts = time.monotonic(), []
        for number in range(round(per_second * seconds)):
            await asyncio.sleep(start + number / per_second - time.monotonic())
            puts.append(asyncio.create_task(put()))
        latencies = await asyncio.gather(*puts)
        for _, writer in idle:
            writer.close()
        return latencies

    latencies = asyncio.run(run())
    return summary(seconds, latencies) | meter.per_request(leader, len(latencies))


def _send_bulk(cluster: _WanNodes, seconds: float) -> Load:
    return _checked(send(cluster.address(cluster.leader()), cluster.large_puts(), 32, seconds))


def _bulk(cluster: _WanNodes, seconds: float) -> Row:
    leader, meter = cluster.leader(), Meter(cluster)
    load = _send_bulk(cluster, seconds)
    count = len(load.latencies)
    return {"mb_per_second": count * _LARGE / 1e6 / load.seconds, **meter.per_request(leader, count)}


def _share(cluster: _WanNodes, seconds: float) -> Row:
    """Return what the cluster gets of a path. One follower is killed, so that every write has to take that path."""
    remaining, other = cluster.followers()
    cluster.processes.kill(other + 1)
    with _cubic_flow(cluster.wan, cluster.leader() + 1, remaining + 1) as received:
        time.sleep(seconds / 10)  # the flow fills the path first
        before = received()
        load = _send_bulk(cluster, seconds)
        ours, theirs = len(load.latencies) * _LARGE, received() - before
    return {"mb_per_second": ours / 1e6 / load.seconds, "share_percent": 100 * ours / (ours + theirs)}


@contextmanager
def _cubic_flow(wan: Wan, source: int, target: int) -> Iterator[Callable[[], int]]:
    """Send as fast as possible between two hosts; yield a function that returns how many bytes have arrived."""
    received = 0

    def write() -> None:
        with suppress(OSError):
            while True:
                sender.sendall(bytes(_LARGE))

    def read() -> None:
        nonlocal received
        with suppress(OSError):
            while data := receiver.recv(_LARGE):
                received += len(data)

    with wan.on(target), socket.create_server((wan.address(target), 0)) as listener:
        with wan.on(source):
            sender = socket.create_connection(listener.getsockname())
        receiver, _ = listener.accept()
    threads = [threading.Thread(target=each, daemon=True) for each in (write, read)]
    with sender, receiver:
        for thread in threads:
            thread.start()
        try:
            yield lambda: received
        finally:
            for each in (sender, receiver):
                with suppress(OSError):
                    each.shutdown(socket.SHUT_RDWR)
            for thread in threads:
                thread.join()


def _snapshot(cluster: _WanNodes, size: float) -> Row:
    """Restart the follower that :func:`_share` has killed; return the seconds until it has the leader's snapshot."""
    link, leader = cluster.wan.link, cluster.leader()
    [behind] = set(range(cluster.nodes)) - {leader, *cluster.followers()}
    cluster.wan.change(Link(round_trip=0.002))
    snapshots = Path(cluster.processes.nodes[leader + 1].directory, "data", "snap")
    # The store's history is part of a snapshot, so its size depends on the earlier loads, and may be above the goal.
    index = found = 0
    while found < size:
        _checked(send(cluster.address(leader), cluster.large_puts(8), 8, seconds=60, most=8))
        index = request_json(cluster.address(leader), "/v1/snapshot", {}, timeout=60)["snapshot"]["index"]
        found = sum(each.stat().st_size for each in snapshots.glob(f"{index}-*/*"))
    wait_for(lambda: cluster.status(leader)["purged"] == index)
    cluster.wan.change(link)
    cluster.restart(behind)
    wait_for(lambda: cluster.status(behind))
    start = time.monotonic()
    wait_for(lambda: cluster.status(behind).get("last_applied", 0) >= index, pause=0.1)
    return {"load": f"snapshot of {found / 1e6:.0f} MB", "snapshot_s": time.monotonic() - start}
