"""A follower probes its leader when it is silent, or their last connection has closed."""

from __future__ import annotations

from typing import Any
from unittest import mock

import pytest
from twisted.internet.defer import Deferred, fail, succeed
from twisted.trial.unittest import SynchronousTestCase
from zope.interface import implementer

from tests.kits.simulated_nodes.node_cluster import NodeCluster, envelope_from, log_lines, propose_all
from zlayer_consensus.errors import NodeStopped
from zlayer_consensus.network import Envelope, IRaftService, ProbeReply, ProbeRequest, RpcReply, RpcRequest

from .._helpers import record_requests

SOON = 0.5
"""In seconds. This is a third of the minimum election timeout."""


class LeaderProbeTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = cluster = NodeCluster(self)
        self.envelopes: dict[tuple[int, int], Envelope] = {}
        cluster.network.tap = lambda _, each, __: self.envelopes.__setitem__((each.sender_id, each.target_id), each)
        self.leader = cluster.bootstrap(1, 2, 3)
        cluster.settle()
        self.followers = cluster.followers()

    def reset_connections(self) -> None:
        for each in self.followers:
            each.raft_service.disconnected(self.envelopes[self.leader.node_id, each.node_id])

    def assert_leader_kept(self) -> None:
        self.cluster.run(SOON)
        self.assertEqual({each.metrics().leader_id for each in self.followers}, {self.leader.node_id})

    def test_write_succeeds_before_election_timeout_after_leader_crash(self) -> None:
        self.cluster.crash(self.leader.node_id)
        self.cluster.result(self.followers[0].propose(["set", "key", 1]), SOON)

    def test_closed_connection_causes_a_probe_at_once_only_if_it_was_the_leaders(self) -> None:
        node, other = self.followers
        probes = record_requests(self.cluster, node, ProbeRequest)
        node.raft_service.disconnected(envelope_from(other, node))
        self.assertEqual(probes, [])

        node.raft_service.disconnected(envelope_from(self.leader, node))
        self.assertEqual([each.address for each in probes], [self.leader.peer_address])

    def test_follower_logs_that_it_has_lost_its_leader(self) -> None:
        lines = log_lines(self)
        self.cluster.crash(self.leader.node_id)
        self.cluster.run(SOON)
        self.assertIn(f"has lost its leader, node {self.leader.node_id}", "".join(lines))

    def test_reply_to_a_probe_is_ignored_if_the_leader_was_heard_meanwhile(self) -> None:
        lines = log_lines(self)
        node = self.followers[0]
        reply: Deferred[RpcReply] = Deferred()
        with mock.patch.object(self.leader.raft_service, "handle", return_value=reply):
            node.raft_service.disconnected(envelope_from(self.leader, node))
            self.cluster.run(0.01)
        self.cluster.run(0.3)  # a heartbeat arrives
        reply.callback(ProbeReply(False))
        self.cluster.run(0.01)
        self.assertEqual(node.leader_id, self.leader.node_id)
        self.assertNotIn("has lost its leader", "".join(lines))

    def test_follower_keeps_leader_that_replies_to_probe(self) -> None:
        self.reset_connections()
        self.assert_leader_kept()

    def test_leader_is_kept_if_probe_gets_no_reply(self) -> None:
        """Silence does not prove that the leader is gone, so followers do not start an early election."""
        self.cluster.isolate(self.leader)
        self.reset_connections()
        self.cluster.run(SOON)  # the probes time out during the following check
        self.assert_leader_kept()

    def test_leader_is_replaced_if_it_replies_that_it_no_longer_leads(self) -> None:
        self.assert_replaced(Deposed())

    def test_leader_is_replaced_if_its_node_has_stopped_behind_an_open_port(self) -> None:
        self.assert_replaced(Stopped())

    def assert_replaced(self, service: Deposed) -> None:
        cluster = self.cluster
        cluster.network.detach(cluster.address(self.leader.node_id), silent=True)
        _ = cluster.network.endpoint(cluster.address(self.leader.node_id)).stop()
        cluster.network.attach(cluster.address(self.leader.node_id), service)
        self.reset_connections()
        cluster.run(SOON)
        self.assertIn("leader", {each.metrics().role for each in self.followers})


class SilentLeaderTests(SynchronousTestCase):
    """No closed connection is reported, as in a plain ``Site``."""

    def start(self, **settings: Any) -> None:
        self.cluster = cluster = NodeCluster(self, **settings)
        self.leader = cluster.bootstrap(1, 2, 3)
        cluster.settle()
        self.address = self.leader.peer_address
        self.followers = cluster.followers()
        self.probes: list[int] = []
        """The sender of each probe that has arrived."""
        cluster.network.tap = self.record

    def record(self, address: str, envelope: Envelope, request: RpcRequest) -> None:
        if isinstance(request, ProbeRequest):
            self.probes.append(envelope.sender_id)

    def silence_leader(self) -> None:
        """Let the leader send nothing, and its port refuse connections."""
        self.cluster.network.detach(self.address, silent=True)
        _ = self.cluster.network.endpoint(self.address).stop()

    def leaders(self) -> set[int | None]:
        return {each.metrics().leader_id for each in self.followers}

    def test_write_succeeds_before_election_timeout_if_port_refuses_connections(self) -> None:
        self.start()
        self.silence_leader()
        self.cluster.result(self.followers[0].propose(["set", "key", 1]), 1.0)

    def test_leader_is_replaced_if_it_replies_that_it_no_longer_leads(self) -> None:
        self.start()
        self.silence_leader()
        self.cluster.network.attach(self.address, Deposed())
        self.cluster.until(lambda: any(each.is_leader for each in self.followers), 1.0)

    def test_leader_that_hangs_is_kept_and_gets_one_probe_at_a_time(self) -> None:
        self.start()
        self.silence_leader()
        self.cluster.network.attach(self.address, Hanging())
        self.cluster.until(lambda: bool(self.probes), 1.0)
        self.cluster.run(0.7)  # the first probe has not timed out yet
        self.assertEqual(sorted(self.probes), [each.node_id for each in self.followers])
        self.assertEqual(self.leaders(), {self.leader.node_id})

    def test_leader_is_probed_again_after_it_has_replied_that_it_leads(self) -> None:
        self.start()
        self.silence_leader()
        self.cluster.network.attach(self.address, Busy())
        self.cluster.run(0.6)
        self.assertEqual(set(self.probes), {each.node_id for each in self.followers})
        self.assertEqual(self.leaders(), {self.leader.node_id})

        self.cluster.network.detach(self.address, silent=True)
        self.cluster.until(lambda: any(each.is_leader for each in self.followers), SOON)

    def test_healthy_cluster_sends_no_probes(self) -> None:
        self.start()
        self.cluster.run(5.0)
        self.cluster.result(propose_all(self.leader, [["add", "key", 1]] * 100))
        self.cluster.run(1.0)
        self.assertEqual(self.probes, [])

    @pytest.mark.slow
    def test_idle_cluster_with_the_wan_profile_sends_no_probes(self) -> None:
        self.start(profile="wan")
        self.cluster.run(10.0)
        self.assertEqual(self.probes, [])


@implementer(IRaftService)
class Deposed:
    """A former leader that has restarted, and only replies to probes."""

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        pass

    def disconnected(self, envelope: Envelope) -> None:
        pass

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        return succeed(ProbeReply(False)) if isinstance(request, ProbeRequest) else Deferred()


class Stopped(Deposed):
    """A leader that has stopped after an error. Its process is still closing the stores, or has embedded the node."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        return fail(NodeStopped())


class Busy(Deposed):
    """A leader that replies to probes, although its heartbeats are late."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        return succeed(ProbeReply(True)) if isinstance(request, ProbeRequest) else Deferred()


class Hanging(Deposed):
    """A leader whose machine accepts connections, while its process does not run."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        return Deferred()
