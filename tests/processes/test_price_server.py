"""The recipe for a server on TCP and UDP, on real nodes."""

from __future__ import annotations

import json
import os
import signal
import socket
import time

import pytest
from twisted.internet.threads import deferToThread

from tests.kits.examples import EXAMPLES, example
from tests.kits.real_nodes.deployment import wait_for
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import child_environment, free_ports
from zlayer_consensus import blocking

TIMED_OUT = [{"error": "DeadlineExceeded"}, {"error": "NotLeader"}]
"""How a listing ends if a page times out, at a node that has a leader and at one that has none."""


def is_open(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


def listing(port):
    with socket.create_connection(("127.0.0.1", port), WAIT_TIMEOUT) as connection, connection.makefile() as lines:
        return [json.loads(line) for line in lines]


def listing_despite_a_stall(port):
    """Ask once more if a page has timed out. The server gives it two seconds, so a stall of three ends one listing."""
    started = time.monotonic()
    lines = listing(port)
    if lines[-1] not in TIMED_OUT:
        return lines
    assert time.monotonic() - started >= 2
    return listing(port)


def look_up(port, name):
    with socket.socket(type=socket.SOCK_DGRAM) as client:
        client.settimeout(WAIT_TIMEOUT)
        client.sendto(name, ("127.0.0.1", port))
        return json.loads(client.recv(512))


@pytest.mark.slow
class PriceServerTests(ProcessesTestCase):
    cluster_type = LocalCluster

    def start(self, node_id: int) -> None:
        self.environment["PORT"] = str(self.ports[node_id])
        self.cluster.restart(node_id)

    async def test_port_is_open_only_from_readiness_on_and_only_stale_reads_work_without_a_quorum(self) -> None:
        self.environment = dict(child_environment())
        paths = [str(EXAMPLES / "toolkit"), self.environment.get("PYTHONPATH")]
        self.environment["PYTHONPATH"] = os.pathsep.join(filter(None, paths))
        cluster = self.cluster = self.new_cluster(application="price_server:server", environment=self.environment)
        cluster.prepare(3)
        self.ports = dict(enumerate(free_ports(3), 1))
        port = self.ports[1]

        self.start(1)
        await cluster.wait_live([1], WAIT_TIMEOUT)
        self.assertFalse(is_open(port))
        self.start(2)
        self.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        wait_for(lambda: is_open(port))

        products = [[f"product {number:05}", number] for number in range(2500)]
        addresses = [cluster.nodes[2].client_address]
        with blocking.ApplicationClient(example("catalog").application, addresses, timeout=WAIT_TIMEOUT) as client:
            example("bulk_load").load(client, (f"{name},{cents}" for name, cents in products))
        self.assertEqual(listing_despite_a_stall(port), [*products, {"complete": True}])

        cluster.kill(2)
        cluster.kill(3)
        self.assertEqual(look_up(port, b"product 00007"), {"cents": 7})
        self.assertEqual(look_up(port, b"\xff"), {"cents": None})
        [verdict] = listing(port)
        self.assertIn(verdict, TIMED_OUT)

        cluster.kill(1, signal.SIGTERM)
        await deferToThread(cluster.nodes[1].process.wait, WAIT_TIMEOUT)
        with open(cluster.nodes[1].log_path, encoding="utf-8") as log:
            self.assertNotIn("Traceback", log.read())
