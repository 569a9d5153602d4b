"""A soak test: the memory of the nodes stays level while connections, watches, leases and members come and go.

``python -m tests.acceptance.memory --rounds 100``
"""

from __future__ import annotations

import argparse
import json
import os
import socket
import ssl
import subprocess
import sys
import time
from contextlib import ExitStack
from http.client import HTTPSConnection
from typing import Any

from h2.connection import H2Connection

from tests.contrib.kits.kv.etcd_wire import b64
from tests.kits.real_nodes.forked_cluster import ForkedCluster, ForkedNode
from tests.kits.real_nodes.local_cluster import LocalNode
from tests.kits.system import ClusterFailed
from tests.kits.web.grpc import framed, request_headers
from zlayer_consensus.daemon._process import _gc

from ._harness import LONG_TIMEOUTS, WAIT_TIMEOUT, Harness, run_scenario
from ._members import Members
from ._monitor import Violation

__all__ = ["RAFT", "FreezingCluster", "MemorySoak", "main"]

RAFT = {**LONG_TIMEOUTS, "snapshot_logs_since_last": 200, "max_in_snapshot_log_to_keep": 20}
GROWTH_MEGABYTES = 40
"""How much a node's peak may grow after the first round. Responses that are never read take 60 MB in each round."""
_CONNECTIONS = 40
"""The number of connections of each kind in one round."""
_VALUE_BYTES = 1_500_000
_LARGE = b"GET /v1/kv/large HTTP/1.1\r\nHost: localhost\r\n\r\n"
_PAGE = b"GET /ui/uplot.js HTTP/1.1\r\nHost: localhost\r\n\r\n"
_EVENTS = b"GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n"


def _grpc_calls() -> bytes:
    """Return the start of an HTTP/2 connection with a watch, an unread response, an incomplete message and resets."""
    client = H2Connection()
    client.initiate_connection()
    watch = ("Watch/Watch", framed(b"\n\x0c\n\x04key/\x12\x04key0"))
    calls = [watch, ("KV/Range", framed(b"\n\x05large")), ("KV/Put", framed(bytes(_VALUE_BYTES))[:16_000])]
    for number, (path, data) in enumerate([*calls, *[watch] * 10]):
        stream_id = client.get_next_available_stream_id()
        client.send_headers(stream_id, request_headers(f"/etcdserverpb.{path}"))
        client.send_data(stream_id, data)
        if number >= len(calls):
            client.reset_stream(stream_id)
    return client.data_to_send()


class FreezingCluster(ForkedCluster):
    """Nodes that freeze their objects at every full collection, as they do on a busy machine, and collect often."""

    def _spawn(self, node: LocalNode, arguments: list[str]) -> subprocess.Popen[bytes]:
        return ForkedNode(node.directory, arguments, node.log_path, node.log_path, _freeze_often)


def _freeze_often() -> None:
    vars(_gc).update(_LONG=0.0, _OLDER=1, _IDLE_INTERVAL=_gc._INTERVAL)


class MemorySoak:
    """Clients use node 1, with TLS. Members are changed through the other two nodes."""

    def __init__(self, harness: Harness, rounds: int) -> None:
        self._harness = harness
        self._rounds = rounds
        self._members = Members(harness, 3)
        self._members.ids.remove(1)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname = False

    async def run(self) -> None:
        """Run all rounds, and compare the peak memory after each with that after the first."""
        harness = self._harness
        await self._start()
        first: dict[int, float] = {}
        for number in range(1, self._rounds + 1):
            await self._round()
            sizes = {node_id: self._megabytes(node_id) for node_id in (1, 2, 3)}
            first = first or sizes
            harness.report(f"round {number}: " + ", ".join(f"{size:.0f} MB" for size in sizes.values()))
            for node_id, size in sizes.items():
                if size > first[node_id] + GROWTH_MEGABYTES:
                    raise Violation(
                        f"node {node_id} has grown from {first[node_id]:.0f} to {size:.0f} MB in {number} rounds"
                    )
        harness.check_logs(besides=self._members.removed)

    async def _start(self) -> None:
        cluster = self._harness.cluster
        cluster.prepare(3)
        own = os.path.join(os.path.abspath(cluster.certificates), "node-1")
        with open(os.path.join(cluster.nodes[1].directory, "node.toml"), "a", encoding="utf-8") as config:
            config.write(f'[tls.client]\ncertificate = "{own}/certificate.pem"\nkey = "{own}/key.pem"\n')
        self._context.load_verify_locations(f"{own}/authority.pem")
        self._harness.restart([1, 2, 3])
        await cluster.wait_ready([2, 3], timeout=WAIT_TIMEOUT)
        await self._harness.until(self._is_ready, "node 1 is ready")
        self._call("kv/put", {"key": b64("large"), "value": b64(bytes(_VALUE_BYTES))})

    async def _round(self) -> None:
        started = time.monotonic()
        with ExitStack() as sockets:
            for _ in range(_CONNECTIONS):
                self._call("lease/grant", {"TTL": 2})
            watch = json.dumps({"create_request": {"key": b64("key/"), "range_end": b64("key0")}}).encode()
            head = b"POST /v3/watch HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n" % len(watch)
            for request in (head + watch, _LARGE, _PAGE * 20, _EVENTS, _LARGE[:20], _grpc_calls()):
                for _ in range(_CONNECTIONS):
                    sockets.enter_context(self._connect()).sendall(request)
            for number in range(_CONNECTIONS):
                lease = self._call("lease/grant", {"TTL": 600})["ID"]
                self._call("kv/put", {"key": b64(f"key/{number}"), "lease": lease})
                self._call("lease/revoke", {"ID": lease})
            await self._members.shrink(await self._members.grow())
        while self._call("lease/leases", {}).get("leases"):
            if time.monotonic() > started + 5 * WAIT_TIMEOUT:
                raise ClusterFailed("the leases do not expire")
            await self._harness.sleep(0.2)

    def _connect(self) -> socket.socket:
        """Open a connection that takes little data unless it is read."""
        host, _, port = self._harness.cluster.nodes[1].client_address.partition(":")
        with socket.socket() as plain:
            plain.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
            plain.setsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG, 1400)  # else the kernel buffers megabytes
            plain.settimeout(WAIT_TIMEOUT)
            plain.connect((host, int(port)))
            return self._context.wrap_socket(plain)

    def _request(self, method: str, path: str, body: bytes | None = None) -> tuple[int, bytes]:
        address = self._harness.cluster.nodes[1].client_address
        connection = HTTPSConnection(address, timeout=WAIT_TIMEOUT, context=self._context)
        try:
            connection.request(method, path, body)
            response = connection.getresponse()
            return response.status, response.read()
        finally:
            connection.close()

    def _is_ready(self) -> bool:
        try:
            return self._request("GET", "/ready")[0] == 200
        except OSError:
            return False

    def _call(self, path: str, value: Any) -> Any:
        status, body = self._request("POST", f"/v3/{path}?timeout=60", json.dumps(value).encode())
        if status != 200:
            raise ClusterFailed(f"{path}: {status} {body!r}")
        return json.loads(body)

    def _megabytes(self, node_id: int) -> float:
        process = self._harness.cluster.nodes[node_id].process
        assert process is not None
        with open(f"/proc/{process.pid}/status", encoding="ascii") as file:
            [line] = [line for line in file if line.startswith("VmHWM:")]
        return int(line.split()[1]) * 1024 / 1e6


def main() -> int:
    """Run the test at full length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    return run_scenario(
        "memory",
        lambda harness: MemorySoak(harness, options.rounds).run(),
        raft=RAFT,
        deadline=300 + 60 * options.rounds,
        seed=options.seed,
        make_cluster=FreezingCluster,
    )


if __name__ == "__main__":
    sys.exit(main())
