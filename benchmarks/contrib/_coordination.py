"""Compares our JSON protocol with etcd's gateway for keys, watches, leases and locks. Both get the same requests."""

from __future__ import annotations

import json
import os
import resource
import select
import time
from base64 import b64encode
from collections.abc import Callable, Iterator, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from http.client import HTTPConnection, HTTPResponse
from typing import Any, Final

from benchmarks._measure import OURS, Meter, Row, measure_in_rounds, memory, summary
from tests.contrib.kits.real_nodes.clusters import Store
from tests.kits.real_nodes.clusters import Etcd, HttpCluster, post

from ._load import send
from ._requests import Case, cases, measure_case, measure_requests

__all__ = ["measure_coordination"]

_CONNECTIONS: Final = 64
_CONTENDERS: Final = 8
_TIMEOUT: Final = 30.0
_TTL: Final = 300
"""So long that no lease expires on a busy machine."""
_RENEWAL_SECONDS: Final = 10.0
_WATCHED: Final = b"watched"
_END_OF_MESSAGE: Final = b"}\n\r\n"


class _StoreAsEtcd(Store):
    """Nodes of this project that get the requests of etcd's protocol."""

    def put(self, key: bytes, value: bytes) -> bytes:
        return Etcd.put(key, value)

    def get(self, key: bytes) -> bytes:
        return Etcd.get(key)


class _Client(HTTPConnection):
    """A connection for requests that depend on earlier responses."""

    def __init__(self, address: tuple[str, int]) -> None:
        super().__init__(*address, timeout=_TIMEOUT)

    def _post(self, path: str, fields: Mapping[str, Any]) -> HTTPResponse:
        self.request("POST", f"/v3/{path}", json.dumps(fields, default=lambda data: b64encode(data).decode()))
        response = self.getresponse()
        if response.status != 200:
            raise ConnectionError(f"{path} failed with status {response.status}: {response.read()!r}")
        return response

    def call(self, path: str, **fields: Any) -> Any:
        """Send a request, and return its response."""
        return json.load(self._post(path, fields))

    def watch(self, **fields: Any) -> HTTPResponse:
        """Open a watch, and return the stream of its events."""
        stream = self._post("watch", {"create_request": fields})
        if "canceled" in json.loads(stream.readline())["result"]:
            raise ConnectionError(f"the watch {fields} was refused")
        return stream


def measure_coordination(directory: str, watchers: int, leases: int, rounds: int, seconds: float) -> Iterator[Row]:
    """Yield a row for each load and cluster. All clients are connected to the leader."""
    _, most = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (most, most))  # for the watchers; the nodes inherit it
    kinds: dict[str, Callable[[str], HttpCluster]] = {OURS: _StoreAsEtcd}
    if not Etcd.missing():
        kinds[Etcd.name()] = Etcd

    def start(stack: ExitStack, name: str, purpose: str) -> HttpCluster:
        cluster = stack.enter_context(kinds[name](os.path.join(directory, f"{purpose}-{list(kinds).index(name)}")))
        cluster.wait_ready()  # otherwise the next cluster may pick the same ports
        return cluster

    with ExitStack() as stack:
        clusters = {name: start(stack, name, "keys") for name in kinds}

        def rows(load: str, measure: Callable[[HttpCluster], dict[str, float]]) -> Iterator[Row]:
            return ({"load": load, **row} for row in measure_in_rounds(clusters, rounds, measure))

        wanted = cases(["put", "get"], ["leader"], [100], [1, _CONNECTIONS])
        for row in measure_requests(clusters, wanted, rounds, seconds):
            yield {"load": f"{'put' if row['kind'] == 'put' else 'range'}, {row['connections']} at a time", **row}
        yield from rows(f"lock, {_CONTENDERS} contenders", partial(_measure_lock, seconds=seconds))
        with _watching(clusters, [{"key": b"idle/%d/" % n, "range_end": b"idle/%d0" % n} for n in range(watchers)]):
            puts = partial(measure_case, case=Case("put", _CONNECTIONS), seconds=seconds)
            yield from rows(f"put, {_CONNECTIONS} at a time, {watchers} idle watchers", puts)
        for count in (1, watchers):
            with _watching(clusters, [{"key": _WATCHED}] * count) as clients:
                events = partial(_measure_events, watchers=clients, seconds=seconds)
                yield from rows(f"event, {count} watcher{'s' * (count > 1)}", events)
    for name in kinds:
        with ExitStack() as stack:  # a new cluster, whose memory has nothing of the other loads
            figures = _measure_leases(start(stack, name, "leases"), leases)
        yield {"load": f"keepalive, {leases} leases", "cluster": name, **figures}


@contextmanager
def _watching(
    clusters: Mapping[str, HttpCluster], watches: Sequence[Mapping[str, bytes]]
) -> Iterator[dict[HttpCluster, list[_Client]]]:
    """Open the watches at each cluster, each on a connection of its own."""
    clients: dict[HttpCluster, list[_Client]] = {}
    with ExitStack() as stack:
        for cluster in clusters.values():
            address = cluster.address(cluster.leader())
            clients[cluster] = [stack.enter_context(closing(_Client(address))) for _ in watches]
            for client, watch in zip(clients[cluster], watches, strict=True):
                client.watch(**watch)
        yield clients


def _measure_events(
    cluster: HttpCluster, watchers: Mapping[HttpCluster, Sequence[_Client]], seconds: float
) -> dict[str, float]:
    """Put the watched key again whenever all watchers have the last event. The figures are for each event."""
    leader = cluster.leader()
    sockets = {client.sock.fileno(): client.sock for client in watchers[cluster]}
    request = cluster.put(_WATCHED, bytes(100))
    delays: list[float] = []
    with select.epoll() as poll, closing(_Client(cluster.address(leader))) as writer:
        writer.connect()
        for descriptor in sockets:
            poll.register(descriptor, select.EPOLLIN)
        meter, start = Meter(cluster), time.perf_counter()
        while (sent := time.perf_counter()) < start + seconds:
            writer.send(request)
            waiting = dict.fromkeys(sockets, b"")
            while waiting:
                ready = poll.poll(_TIMEOUT)
                if not ready:
                    raise TimeoutError(f"{len(waiting)} watchers got no event")
                for descriptor, _ in ready:
                    data = sockets[descriptor].recv(1 << 16)
                    waiting[descriptor] += data
                    if not data or waiting[descriptor].endswith(_END_OF_MESSAGE):
                        if b'"events"' not in waiting.pop(descriptor):
                            raise ConnectionError("a watch has ended")
                        delays.append(time.perf_counter() - sent)
            with HTTPResponse(writer.sock) as response:
                response.begin()
                response.read()
        return {**summary(sent - start, delays), **meter.per_request(leader, len(delays))}


def _in_threads(cluster: HttpCluster, count: int, work: Callable[[_Client, int], list[float]]) -> dict[str, float]:
    """Run a function in several threads, each with a connection and its number. It returns its latencies."""
    leader = cluster.leader()

    def run(number: int) -> list[float]:
        with closing(_Client(cluster.address(leader))) as client:
            return work(client, number)

    meter, start = Meter(cluster), time.perf_counter()
    with ThreadPoolExecutor(count) as threads:
        latencies = [latency for some in threads.map(run, range(count)) for latency in some]
    return {**summary(time.perf_counter() - start, latencies), **meter.per_request(leader, len(latencies))}


def _measure_lock(cluster: HttpCluster, seconds: float) -> dict[str, float]:
    """Let several clients take one lock, and release it at once. The latency is the wait for the lock."""
    end = time.perf_counter() + seconds

    def contend(client: _Client, _number: int) -> list[float]:
        lease = int(client.call("lease/grant", TTL=_TTL + round(seconds))["ID"])
        key, waits = b"lock/%x" % lease, []
        while (start := time.perf_counter()) < end:
            _acquire(client, key, lease)
            waits.append(time.perf_counter() - start)
            client.call("kv/deleterange", key=key)
        client.call("lease/revoke", ID=lease)
        return waits

    return _in_threads(cluster, _CONTENDERS, contend)


def _acquire(client: _Client, key: bytes, lease: int) -> None:
    """Take a lock as etcd's own recipe does: create a key, and wait until all older keys are deleted."""
    absent = {"key": key, "target": "CREATE", "create_revision": 0}
    created = client.call("kv/txn", compare=[absent], success=[{"request_put": {"key": key, "lease": lease}}])
    older = {"key": b"lock/", "range_end": b"lock0", "max_create_revision": int(created["header"]["revision"]) - 1}
    while "kvs" in (found := client.call("kv/range", **older, sort_target="CREATE", sort_order="DESCEND", limit=1)):
        with closing(_Client((client.host, client.port))) as watcher:
            revision = int(found["header"]["revision"]) + 1
            watcher.watch(key=found["kvs"][0]["key"], start_revision=revision, filters=["NOPUT"]).readline()


def _measure_leases(cluster: HttpCluster, count: int) -> dict[str, float]:
    """Grant leases, and keep each of them alive once, at the even pace at which their clients would."""

    def largest() -> float:
        return max(memory(cluster.pid(node)) for node in range(cluster.nodes))

    before = largest()
    grants = [post("/v3/lease/grant", {"ID": number + 1, "TTL": _TTL}) for number in range(count)]
    load = send(cluster.address(cluster.leader()), grants, _CONNECTIONS, seconds=_TTL, most=count)
    if len(load.latencies) < count:
        raise ConnectionError(f"only {len(load.latencies)} leases were granted; refused: {dict(load.refused)}")
    start = time.perf_counter()

    def renew(client: _Client, first: int) -> list[float]:
        latencies = []
        for number in range(first, count, _CONNECTIONS):
            time.sleep(max(0.0, start + _RENEWAL_SECONDS * number / count - time.perf_counter()))
            sent = time.perf_counter()
            if "TTL" not in client.call("lease/keepalive", ID=number + 1)["result"]:
                raise TimeoutError("a lease has expired, because the keepalives are too slow")
            latencies.append(time.perf_counter() - sent)
        return latencies

    figures = _in_threads(cluster, _CONNECTIONS, renew)
    return {**figures, "memory_mb": largest(), "growth_mb": largest() - before}
