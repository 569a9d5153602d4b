"""A node without data that is alone in its list listens for its former cluster before it bootstraps (H-29)."""

from __future__ import annotations

from dataclasses import replace
from random import Random
from time import monotonic
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase, TestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, apply
from zlayer_consensus import ConsensusConfig, ConsensusNode, MemLogStore, MemStateMachine
from zlayer_consensus.errors import BootstrapMismatch
from zlayer_consensus.network import Envelope, IdentifyRequest
from zlayer_consensus.raft import NO_RUN_ID
from zlayer_consensus.testing import MemoryNetwork

TIMEOUT = ConsensusConfig().election_timeout_min


class FormerClusterTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)

    def grow(self, *ids: int) -> None:
        """Begin with node 1 alone, add these voters, and let node 1 crash."""
        first = self.cluster.bootstrap(1)
        for node_id in ids:
            self.cluster.result(first.add_voter(node_id, self.cluster.make(node_id).peer_address))
        self.cluster.settle()
        self.own_log = self.cluster.logs[1]
        self.cluster.crash(1)

    def start(self, log: Any = None) -> ConsensusNode:
        """Start node 1, by default without data. It takes the test's clock for a real one."""
        node = self.cluster.make(1, log or MemLogStore(1, random_bytes=self.cluster.random.randbytes))
        object.__setattr__(node._runtime.node, "has_real_clock", True)
        return node

    def seconds_for(self, waiting: Deferred[None]) -> float:
        began = self.cluster.clock.seconds()
        self.cluster.result(waiting)
        return self.cluster.clock.seconds() - began

    def assert_refused(self, node: ConsensusNode, *members: Any) -> None:
        error = self.cluster.error(node.bootstrap(*members), BootstrapMismatch)
        self.assertEqual(error.exit_code, 4)
        self.assertIn(f"of cluster {self.cluster.nodes[2].cluster_id.hex()} knows this node as a member", str(error))
        self.assertEqual(node.cluster_id, b"")

    @pytest.mark.slow
    def test_bootstrap_is_refused_if_the_former_leader_calls_and_the_volume_works_afterwards(self) -> None:
        self.grow(2, 3)
        self.cluster.run(20.0)
        node = self.start()
        self.assert_refused(node)
        self.assert_refused(node, [self.cluster.member(1)])

        self.cluster.crash(1)
        node = self.start(self.own_log.reopened())
        self.assertLess(self.seconds_for(node.bootstrap()), 0.1)
        self.assertEqual(self.cluster.result(node.propose(["add", "n", 1])), 1)

    @pytest.mark.slow
    def test_bootstrap_is_refused_if_a_member_without_a_leader_calls_and_succeeds_once_that_has_stopped(self) -> None:
        self.grow(2)
        self.cluster.run(20.0)
        node = self.start()
        self.assert_refused(node)

        self.cluster.stop(2)
        self.cluster.run(0.1)
        self.cluster.result(node.bootstrap())
        self.assertEqual(self.cluster.result(node.propose(["add", "n", 1])), 1)

    def test_new_node_bootstraps_after_one_election_timeout(self) -> None:
        self.assertEqual(round(self.seconds_for(self.start().bootstrap()), 1), TIMEOUT)

    def test_node_on_loopback_does_not_wait(self) -> None:
        self.cluster.addresses[1] = "127.0.0.1:7000"
        self.assertLess(self.seconds_for(self.start().bootstrap()), 0.1)

    def test_node_with_the_clock_of_a_test_does_not_wait(self) -> None:
        self.assertLess(self.seconds_for(self.cluster.make(1).bootstrap()), 0.1)

    def test_node_with_others_in_its_list_does_not_wait(self) -> None:
        members = [self.cluster.member(1), self.cluster.member(2)]
        node = self.start()
        other = self.cluster.make(2).bootstrap(members)
        self.assertLess(self.seconds_for(node.bootstrap(members)), TIMEOUT)
        self.cluster.result(other)

    def call(self, node: ConsensusNode, **changes: Any) -> None:
        """Call a node as a former cluster does, apart from these changes."""
        envelope = Envelope(b"c" * 16, 2, b"2" * 16, 1, b"1" * 16, NO_RUN_ID)
        self.cluster.outcome(node.raft_service.handle(replace(envelope, **changes), IdentifyRequest(b"")))

    def test_call_for_a_successor_of_the_node_counts(self) -> None:
        node = self.start()
        waiting = node.bootstrap()
        self.call(node, target_id=1001)
        self.cluster.error(waiting, BootstrapMismatch)

    def test_call_for_another_node_or_for_any_directory_does_not_count(self) -> None:
        node = self.start()
        waiting = node.bootstrap()
        self.call(node, target_id=3)
        self.call(node, target_incarnation=b"")
        self.assertIsNone(self.cluster.result(waiting))

    def test_second_bootstrap_does_not_make_the_first_forget_a_call(self) -> None:
        node = self.start()
        first = node.bootstrap()
        self.call(node)
        self.cluster.run(TIMEOUT / 2)
        second = node.bootstrap()
        self.cluster.error(first, BootstrapMismatch)
        self.cluster.outcome(second)

    @pytest.mark.slow
    def test_node_that_has_a_cluster_is_not_stopped_by_a_member_of_a_forgotten_one(self) -> None:
        self.grow(2)
        self.cluster.crash(2)
        self.cluster.result(self.start().bootstrap())
        self.cluster.crash(1)

        self.cluster.make(2)
        node = self.start(self.cluster.logs[1].reopened())
        self.cluster.result(node.bootstrap())
        self.cluster.run(10.0)
        self.assertEqual(self.cluster.result(node.propose(["add", "n", 1])), 1)


@pytest.mark.slow
class RealClockTests(TestCase):
    async def test_node_with_a_reactor_listens_before_it_bootstraps(self) -> None:
        from twisted.internet import reactor

        node = ConsensusNode(
            node_id=1,
            peer_address="node1:7000",
            log_store=MemLogStore(1),
            state_machine=MemStateMachine({}, apply),
            network=MemoryNetwork(reactor, Random(1)).endpoint("node1:7000"),
            clock=reactor,
        )
        await node.start()
        self.addCleanup(node.shutdown)
        began = monotonic()
        await node.bootstrap()
        self.assertGreater(monotonic() - began, 0.9 * TIMEOUT)
