"""Real nodes on an emulated wide-area network, and the router that emulates it."""

from __future__ import annotations

import socket
import subprocess
from functools import partial
from typing import Any
from unittest import skipIf

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.counter import Add
from tests.kits.network.wan import MISSING, Link, Wan, WanCluster
from tests.kits.network.wan_router import Router
from tests.kits.real_nodes.local_cluster import LocalCluster
from tests.kits.real_nodes.processes import WAIT_TIMEOUT, ProcessesTestCase


def packet(target: int = 2, protocol: int = socket.IPPROTO_TCP) -> bytes:
    return bytes([0x45, *bytes(8), protocol, 0, 0, 10, 0, 0, 1, 10, 0, 0, target]).ljust(1000, b"\0")


class RouterTests(SynchronousTestCase):
    def test_router_delays_packets_limits_their_rate_and_drops_them_when_the_queue_is_full(self) -> None:
        """A packet takes a second to send, and each path has its own queue."""
        router = Router()
        router.link = Link(round_trip=10, rate=8000, queue=2)
        for each in [packet()] * 5 + [packet(target=3)]:
            router.send(each, 0)
        self.assertEqual([len(router.arrived(now)) for now in range(5, 10)], [0, 2, 1, 1, 0])
        self.assertEqual(router.counters["overflowed"], 2)

    def test_router_simulates_packet_loss_and_blocks_udp(self) -> None:
        router = Router()
        router.link = Link(loss=0.1, block_udp=True)
        for now in range(2000):
            router.send(packet(), now)
            router.send(packet(protocol=socket.IPPROTO_UDP), now)
        self.assertApproximates(len(router.arrived(3000)), 1800, 40)


@pytest.mark.slow
@skipIf(MISSING, MISSING)
class WanTests(ProcessesTestCase):
    async def start(self, link: Link, congestion: str = "cubic") -> LocalCluster:
        self.wan = Wan(link, congestion=congestion)
        self.addCleanup(self.wan.close)
        cluster_type: Any = partial(WanCluster, wan=self.wan)
        self.patch(self, "cluster_type", cluster_type)
        cluster = self.new_cluster({"election_timeout_min_ms": 500, "election_timeout_max_ms": 750})
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        return cluster

    def connections(self, host: int, condition: str) -> list[str]:
        """Return a line for each of a host's connections that match a filter of ``ss``."""
        with self.wan.on(host):
            return subprocess.check_output(["ss", "-HOtin", "state", "established", condition], text=True).splitlines()

    async def test_cluster_replicates_over_lossy_links_using_bbr(self) -> None:
        cluster = await self.start(Link(loss=0.03))
        await cluster.client().propose(Add(bytes(200_000)))
        self.assertGreater(self.wan.counters()["tcp_bytes"], 200_000)
        self.assertGreater(self.wan.counters()["lost"], 0)

        # Followers exchange no entries, but keep three streams open besides the connection for the greeting.
        one, other = {1, 2, 3} - {await cluster.leader()}
        peer = cluster.nodes[other].peer_address
        ends: list[str] = []
        for _ in range(int(WAIT_TIMEOUT * 5)):
            ends = self.connections(one, f"dst {peer}") + self.connections(other, f"src {peer} dst 10.0.0.{one}")
            if sum(" bbr " in line for line in ends) >= 8:
                return
            await cluster.sleep(0.2)
        self.fail(f"there are not four connections with BBR at both ends: {ends}")

    async def test_node_warns_once_and_still_accepts_writes_if_system_refuses_bbr(self) -> None:
        cluster = await self.start(Link(round_trip=0.002), "lock cubic")
        await cluster.client().propose(Add())
        log = await cluster.wait_logged("cannot use BBR", 1)
        self.assertEqual(log.count("cannot use BBR"), 1, log)
