"""Whole nodes with ``transport = "quic"``."""

from __future__ import annotations

import socket
from functools import partial
from typing import Any
from unittest import skipIf

import pytest
from twisted.internet import reactor, udp
from twisted.internet.defer import DeferredQueue, gatherResults
from twisted.internet.task import deferLater
from twisted.trial.unittest import TestCase

import zlayer_consensus as zc
from tests.kits.applications.counter import Add
from tests.kits.applications.functions import function_application
from tests.kits.network import pki
from tests.kits.network.wan import MISSING, Link, Wan, WanCluster
from tests.kits.real_nodes.processes import STEADY_LEADER, WAIT_TIMEOUT, ProcessesTestCase
from tests.kits.system import free_ports
from zlayer_consensus.errors import AddressInUse
from zlayer_consensus.network import Envelope
from zlayer_consensus.network.quic import QuicNetwork

from .kit import CertificateTestCase


def append(state: list[str], command: str) -> int:
    state.append(command)
    return len(state)


class EmbeddedNodeTests(CertificateTestCase, TestCase):
    timeout = 300

    def services(self, count: int) -> list[Any]:
        self.ports = free_ports(count)
        members = [zc.InitialMember(number, f"127.0.0.1:{port}") for number, port in enumerate(self.ports, 1)]
        services = []
        for number in range(1, count + 1):
            folder = self.folder / str(number)
            paths = pki.write(folder, [pki.issue(f"node-{number}", self.authority)], [self.authority])
            service: Any = zc.node_service(
                number,
                members,
                folder / "data",
                function_application([], append),
                reactor=reactor,
                config=zc.ConsensusConfig(**STEADY_LEADER),
                tls={"peer": dict(zip(("certificate", "key", "authority"), paths, strict=True))},
                transport="quic",
            )
            self.addCleanup(service.stopService)
            services.append(service)
        return services

    async def connected(self) -> list[Any]:
        """Return two services, once the leader reaches its follower over QUIC."""
        services = self.services(2)
        for service in services:
            service.startService()
        nodes = [service.node for service in services]
        await gatherResults([node.wait.ready() for node in nodes])
        clock: Any = reactor
        while [peer.transport for node in nodes for peer in node.metrics().replication.values()] != ["quic"]:
            await deferLater(clock, 0.02)
        return services

    @pytest.mark.slow
    async def test_cluster_connects_over_quic_and_frees_udp_port_at_stop(self) -> None:
        await gatherResults([service.stopService() for service in await self.connected()])
        with socket.socket(type=socket.SOCK_DGRAM) as free:
            free.bind(("127.0.0.1", self.ports[0]))

    @pytest.mark.slow
    async def test_quic_connection_is_closed_before_disconnect_is_reported(self) -> None:
        """A dead leader's last datagram may arrive after its TCP connections closed, and prevent a fast failover."""
        self.patch(QuicNetwork, "_tcp_ended", lambda *_: None)  # a dead process closes nothing over UDP
        [follower] = [service for service in await self.connected() if not service.node.metrics().replication]
        transport = follower._peer_listener._transport
        port, site = transport._udp._port, transport._listener.site
        still_open: DeferredQueue[int] = DeferredQueue()

        def disconnected(caller: Envelope) -> None:
            if caller.sender_id == leader_id:  # a node also calls itself
                still_open.put(len(port.connections))

        leader_id = follower.node.metrics().leader_id
        self.patch(follower.node.raft_service, "disconnected", disconnected)
        site.abort_connections(site.connections)
        self.assertEqual(await still_open.get(), 0)

    async def test_service_stops_with_clear_error_if_udp_port_is_in_use(self) -> None:
        [service] = self.services(1)
        create_socket = udp.Port.createInternetSocket

        def closed_after_the_test(port: udp.Port) -> socket.socket:
            # Twisted leaves a socket that it cannot bind to the garbage collector, whose warning fails a later test.
            created: socket.socket = create_socket(port)
            self.addCleanup(created.close)
            return created

        self.patch(udp.Port, "createInternetSocket", closed_after_the_test)
        with socket.socket(type=socket.SOCK_DGRAM) as other:
            other.bind(("127.0.0.1", self.ports[0]))
            service.startService()
            error = await service.when_stopped()
        self.assertIsInstance(error, AddressInUse)
        self.assertIn("the UDP port, for QUIC", str(error))
        socket.create_server(("127.0.0.1", self.ports[0])).close()  # the TCP port is free again


@pytest.mark.slow
@skipIf(MISSING, MISSING)
class ProcessTests(ProcessesTestCase):
    async def links_are(self, expected: dict[int, str]) -> None:
        """Write until the leader's status shows these transports."""
        found = None
        for _ in range(int(WAIT_TIMEOUT * 5)):
            await self.cluster.client().propose(Add())
            status = await self.cluster.status(await self.cluster.leader(WAIT_TIMEOUT))
            found = {int(key): each["transport"] for key, each in status["replication"].items()}
            if found == expected:
                return
            await self.cluster.sleep(0.2)
        self.fail(f"the transports are {found}, not {expected}")

    async def test_cluster_survives_mixed_transports_blocked_udp_and_failover(self) -> None:
        link = Link(round_trip=0.01)
        wan = Wan(link)
        self.addCleanup(wan.close)
        self.patch(self, "cluster_type", partial(WanCluster, wan=wan, transport="quic"))
        # The profile makes these 5 to 5.5 s: the leader stays although it stalls while QUIC falls back to TCP.
        cluster: Any = self.new_cluster({"election_timeout_min_ms": 1250, "election_timeout_max_ms": 1375})
        self.cluster = cluster
        cluster.start(3)
        await cluster.wait_ready(timeout=WAIT_TIMEOUT)
        leader = await cluster.leader(WAIT_TIMEOUT)
        one, other = {1, 2, 3} - {leader}

        for transport in ("stream", "quic"):
            cluster.transport = transport
            cluster.kill(one)
            cluster.restart(one)
            await cluster.wait_ready(timeout=WAIT_TIMEOUT)
            await self.links_are({one: transport, other: "quic"})

        wan.change(link._replace(block_udp=True))
        await self.links_are({one: "stream", other: "stream"})
        wan.change(link)
        await self.links_are({one: "quic", other: "quic"})

        cluster.kill(leader)
        await cluster.leader(WAIT_TIMEOUT, leader)
        logs = await cluster.wait_logged(f"has lost its leader, node {leader}")
        self.assertNotIn("Traceback", logs)
