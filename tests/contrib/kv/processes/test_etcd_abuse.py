"""Hostile etcd clients on the sockets of a real node. Other clients are still served, and memory stays bounded."""

from __future__ import annotations

import json
import re
import resource
import select
import socket
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.contrib.kits.kv.etcd_wire import b64
from tests.kits.real_nodes.single_node import Node

TIMEOUT = 60.0
WATCHES = 2000
MAX_MEMORY_KIB = 700 << 10
"""The limit on the node's peak memory, including uncollected buffers of aborted connections.
The clients request more than 4 GiB, and never read it."""


def post(path: str, value: Any) -> bytes:
    body = json.dumps(value).encode()
    return b"POST /v3/%b HTTP/1.1\r\nHost: localhost\r\nContent-Length: %d\r\n\r\n%b" % (path.encode(), len(body), body)


@pytest.mark.slow
@pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")
class HostileClientTests(SynchronousTestCase):
    def setUp(self) -> None:
        soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
        if hard < 4 * WATCHES:
            self.skipTest("needs more open files")
        resource.setrlimit(resource.RLIMIT_NOFILE, (max(soft, 4 * WATCHES), hard))
        self.addCleanup(resource.setrlimit, resource.RLIMIT_NOFILE, (soft, hard))
        self.node = Node(self.enterContext(tempfile.TemporaryDirectory()) + "/node")
        self.node.write(1, application="kv")
        self.sockets = self.enterContext(ExitStack())

    def send(self, data: bytes) -> socket.socket:
        connection = self.sockets.enter_context(socket.socket())
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 4096)
        connection.settimeout(TIMEOUT)
        connection.connect(("127.0.0.1", self.node.client))
        connection.sendall(data)
        return connection

    def call(self, path: str, value: Any) -> Any:
        status, body = self.node.get(f"/v3/{path}?timeout=60", "POST", json.dumps(value).encode())
        self.assertEqual(status, 200, body)
        return json.loads(body)

    def wait_for(self, connection: socket.socket, text: bytes, count: int = 1) -> None:
        received = b""
        while received.count(text) < count:
            data = connection.recv(65536)
            self.assertTrue(data, received[-500:])
            received += data

    def wait_for_resets(self, connections: list[socket.socket], count: int) -> None:
        """Waits until the node has reset this many of the connections, without reading from any."""
        poller = select.poll()
        for connection in connections:
            poller.register(connection, select.POLLHUP)
        while count > 0:
            ready = poller.poll(TIMEOUT * 1000)
            self.assertTrue(ready, f"{count} more should have been disconnected")
            for descriptor, _ in ready:
                poller.unregister(descriptor)
            count -= len(ready)

    def test_memory_is_bounded_with_thousands_of_watches_leases_and_unread_responses(self) -> None:
        with self.node.running() as process:
            watches = []
            for _ in range(WATCHES // 40):
                watches += [self.send(post("watch", {"create_request": {"key": b64("flag")}})) for _ in range(40)]
                for connection in watches[-40:]:
                    self.wait_for(connection, b'"created":true')
            for connection in [self.send(post("lease/grant", {"TTL": 600}) * 40) for _ in range(50)]:
                self.wait_for(connection, b'"TTL":"600"', 40)
            self.assertEqual(len(self.call("lease/leases", {})["leases"]), 2000)

            self.assertEqual(self.node.get("/v3/kv/txn", "POST", b'{"success":[{"request_txn":' * 5000)[0], 400)

            for number in range(24):
                self.call("kv/put", {"key": b64(f"large/{number}"), "value": b64(bytes(1 << 20))})
            large = {"key": b64("large/"), "range_end": b64("large0")}
            start = int(self.call("maintenance/status", {})["header"]["revision"]) - 8
            not_reading = [self.send(post("kv/range", large)) for _ in range(100)]
            not_reading += [
                self.send(post("watch", {"create_request": large | {"start_revision": start}})) for _ in range(100)
            ]

            self.call("kv/put", {"key": b64("flag")})
            for connection in watches:
                self.wait_for(connection, b'"events"')
            # Each holds more than 1 MiB of the limit of 64. Until the others are disconnected, a client that reads
            # slowly may be the one that has held memory the longest, and be disconnected, too.
            self.wait_for_resets(not_reading, len(not_reading) - 64)
            self.assertEqual(len(self.call("kv/range", large)["kvs"]), 24)
            [peak] = re.findall(r"VmHWM:\s+(\d+)", Path(f"/proc/{process.pid}/status").read_text(encoding="ascii"))
            self.assertLess(int(peak), MAX_MEMORY_KIB)
        # The node has stopped on SIGTERM, although all these connections are open.
        log = self.node.output.read_text() + self.node.errors.read_text()
        self.assertIn("node 1 has stopped", log)
        self.assertNotIn("Traceback", log)
