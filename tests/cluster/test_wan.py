"""Real nodes that are far apart, and the links between them."""

from __future__ import annotations

import socket
from functools import partial
from typing import Any
from unittest import skipIf

from twisted.trial.unittest import SynchronousTestCase

from tests.kits.processes import PATIENCE, ProcessesTestCase
from tests.kits.wan import MISSING, Link, Wan, WanCluster
from tests.kits.wan_router import Router


def packet(target: int = 2, protocol: int = socket.IPPROTO_TCP) -> bytes:
    return bytes([0x45, *bytes(8), protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, target]).ljust(1000, b"\0")


class RouterTests(SynchronousTestCase):
    def test_delay_rate_and_queue(self) -> None:
        """A packet takes a second to send, and each path has its own queue."""
        router = Router()
        router.link = Link(round_trip=10, rate=8000, queue=2)
        for each in [packet()] * 5 + [packet(target=3)]:
            router.send(each, 0)
        self.assertEqual([len(router.arrived(now)) for now in range(5, 10)], [0, 2, 1, 1, 0])
        self.assertEqual(router.counters["overflowed"], 2)

    def test_loss_and_firewall(self) -> None:
        router = Router()
        router.link = Link(loss=0.1, block_udp=True)
        for now in range(2000):
            router.send(packet(), now)
            router.send(packet(protocol=socket.IPPROTO_UDP), now)
        self.assertApproximates(len(router.arrived(3000)), 1800, 40)


@skipIf(MISSING, MISSING)
class WanTests(ProcessesTestCase):
    async def test_cluster_on_lossy_links(self) -> None:
        wan = Wan(Link(loss=0.03))
        self.addCleanup(wan.close)
        cluster_type: Any = partial(WanCluster, wan=wan)
        self.patch(self, "cluster_type", cluster_type)
        cluster = self.new_cluster({"election_timeout_min_ms": 500, "election_timeout_max_ms": 750})
        cluster.start(3)
        await cluster.wait_ready(timeout=PATIENCE)
        await cluster.client().put(b"key", bytes(200_000))
        self.assertGreater(wan.counters()["tcp_bytes"], 200_000)
        self.assertGreater(wan.counters()["lost"], 0)
