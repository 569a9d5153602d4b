"""A soak test: the memory of the nodes stays level while connections, live queries and members come and go.

``python -m tests.acceptance.memory --rounds 100``
"""

from __future__ import annotations

import argparse
import ctypes
import os
import socket
import ssl
import subprocess
import sys
from contextlib import ExitStack
from http.client import HTTPSConnection
from typing import Any

from tests.kits.applications.keys import Delete, Get, Put
from tests.kits.real_nodes.forked_cluster import ForkedCluster, ForkedNode
from tests.kits.real_nodes.local_cluster import LocalNode
from tests.kits.system import ClusterFailed
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.daemon._process import _gc

from ._harness import LONG_TIMEOUTS, WAIT_TIMEOUT, Harness, run_concurrently, run_scenario
from ._keys import APPLICATION, Keys
from ._members import Members
from ._monitor import Violation

__all__ = ["CONNECTIONS", "RAFT", "VALUE_BYTES", "FreezingCluster", "MemorySoak", "main"]

RAFT = {**LONG_TIMEOUTS, "snapshot_logs_since_last": 200, "max_in_snapshot_log_to_keep": 20}
GROWTH_MEGABYTES = 40
"""How much a node may grow after the first round. Responses that are never read take 60 MB in each round."""
CONNECTIONS = 40
"""The number of connections of each kind in one round."""
VALUE_BYTES = 1_500_000
_M_MMAP_THRESHOLD = -3
"""The option of glibc's ``mallopt`` for the size from which on a block is returned to the system when it is freed."""
_PAGE = b"GET /ui/uplot.js HTTP/1.1\r\nHost: localhost\r\n\r\n"
_EVENTS = b"GET /v1/events HTTP/1.1\r\nHost: localhost\r\n\r\n"


class FreezingCluster(ForkedCluster):
    """Nodes that freeze their objects at every full collection, as they do on a busy machine, and collect often."""

    def _spawn(self, node: LocalNode, arguments: list[str]) -> subprocess.Popen[bytes]:
        return ForkedNode(node.directory, arguments, node.log_path, node.log_path, _prepare_process)


def _prepare_process() -> None:
    vars(_gc).update(_LONG=0.0, _OLDER=1, _IDLE_INTERVAL=_gc._INTERVAL)

    # Otherwise large buffers fragment the heap, which then varies by 40 MB from round to round, like a leak.
    ctypes.CDLL(None).mallopt(_M_MMAP_THRESHOLD, VALUE_BYTES // 2)


class MemorySoak:
    """Clients use node 1, with TLS. Members are changed through the other two nodes."""

    large_path = "/v1/keys/large"
    """Where a large value is read."""

    def __init__(self, harness: Harness, rounds: int) -> None:
        self._harness = harness
        self._rounds = rounds
        self._members = Members(harness, 3)
        self._members.ids.remove(1)
        self._context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        self._context.check_hostname = False

    async def run(self) -> None:
        """Run all rounds, and compare the memory that is left after each with that after the first.

        The peak says less. On a busy machine, it varies by 50 MB from round to round, although nothing is left.
        """
        harness = self._harness
        await self._start()
        first: dict[int, float] = {}
        for number in range(1, self._rounds + 1):
            await self._round()
            sizes = await self._settled_sizes()
            first = first or sizes
            harness.report(f"round {number}: " + ", ".join(f"{size:.0f} MB" for size in sizes.values()))
            for node_id, size in sizes.items():
                if size > first[node_id] + GROWTH_MEGABYTES:
                    raise Violation(
                        f"node {node_id} has grown from {first[node_id]:.0f} to {size:.0f} MB in {number} rounds"
                    )
        harness.check_logs(besides=self._members.removed)

    async def _settled_sizes(self) -> dict[int, float]:
        """Return the least memory of each node in 3 s. It frees a response a moment after it closes the connection."""
        samples: dict[int, list[float]] = {1: [], 2: [], 3: []}
        for _ in range(30):
            await self._harness.sleep(0.1)
            for node_id, sizes in samples.items():
                sizes.append(self._megabytes(node_id))
        return {node_id: min(sizes) for node_id, sizes in samples.items()}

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
        put = self._harness.keys.put_as_body("large", bytes(VALUE_BYTES), "?timeout=60")
        status, body = self._request(put.method, put.path, put.body)
        if status != 200:
            raise ClusterFailed(f"{put.path}: {status} {body!r}")

    def _unread_requests(self) -> list[bytes]:
        """Return what each kind of connection sends. None reads a response."""
        large = f"GET {self.large_path} HTTP/1.1\r\nHost: localhost\r\n\r\n".encode()
        return [large, _PAGE * 20, _EVENTS, large[:20]]

    async def _round(self) -> None:
        files_before = self._open_files()
        with ExitStack() as sockets:
            for request in self._unread_requests():
                for _ in range(CONNECTIONS):
                    sockets.enter_context(self._connect()).sendall(request)
            await self._use_application()
            await self._members.shrink(await self._members.grow())

        # The node spreads the closing over time. Its other connections and files vary by a few.
        most_files = files_before + CONNECTIONS // 4
        await self._harness.until(lambda: self._open_files() <= most_files, "node 1 has closed the connections")

    async def _use_application(self) -> None:
        """Let clients with sessions come and go at the other nodes, each with live queries of a large value."""
        harness = self._harness
        addresses = [harness.cluster.nodes[node_id].client_address for node_id in (2, 3)]
        for number in range(CONNECTIONS):
            client = ApplicationClient(harness.reactor, APPLICATION, addresses, discover=False, timeout=WAIT_TIMEOUT)
            try:
                await self._use_client(client, b"key/%d" % number)
            finally:
                await client.close()

    async def _use_client(self, client: ApplicationClient[Any, Any], key: bytes) -> None:
        async def wait_for(wanted: bytes) -> None:
            async for entry in client.watch(Get(wanted)):
                if entry is not None:
                    return

        async def put() -> None:
            await client.propose(Put(key, b""))

        await run_concurrently([wait_for(b"large"), wait_for(key), put()])
        await client.propose(Delete(key))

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

    def _open_files(self) -> int:
        return len(os.listdir(f"/proc/{self._pid(1)}/fd"))

    def _megabytes(self, node_id: int) -> float:
        with open(f"/proc/{self._pid(node_id)}/status", encoding="ascii") as file:
            [line] = [line for line in file if line.startswith("VmRSS:")]
        return int(line.split()[1]) * 1024 / 1e6

    def _pid(self, node_id: int) -> int:
        process = self._harness.cluster.nodes[node_id].process
        assert process is not None
        return process.pid


def main(kind: type[MemorySoak] = MemorySoak, keys: Keys | None = None) -> int:
    """Run the test at full length."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--rounds", type=int, default=20)
    parser.add_argument("--seed", type=int, default=1)
    options = parser.parse_args()
    return run_scenario(
        "memory",
        lambda harness: kind(harness, options.rounds).run(),
        raft=RAFT,
        deadline=300 + 60 * options.rounds,
        seed=options.seed,
        keys=keys,
        make_cluster=FreezingCluster,
    )


if __name__ == "__main__":
    sys.exit(main())
