"""A write with ``retry=False`` that was definitely not executed waits for a leader."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import DiskCluster, NodeTestCase
from zlayer_consensus.errors import NodeStopped, NotLeader, TransferInProgress
from zlayer_consensus.node import ConsensusNode


def count(node: ConsensusNode, number: int, **options: Any) -> list[Deferred[Any]]:
    """Propose commands whose results are 1, 2, 3 and so on, if they are applied once and in order."""
    return [node.propose(["add", "n", 1], retry=False, **options) for _ in range(number)]


class BootstrapTests(SynchronousTestCase):
    @pytest.mark.slow
    def test_write_right_after_bootstrap_waits_for_first_leader(self) -> None:
        """Time spent waiting for the other initial members does not shorten a write's wait for a leader."""
        cluster = DiskCluster(self)
        members = [cluster.member(node_id) for node_id in (1, 2, 3)]
        first = cluster.make(1)
        written = first.bootstrap(members).addCallback(lambda _: count(first, 1)[0])
        cluster.run(30.0, step=0.1)
        for node_id in (2, 3):
            _ = cluster.make(node_id).bootstrap(members)
        self.assertEqual(cluster.result(written), 1)


class WaitForLeaderTests(NodeTestCase):
    @pytest.mark.slow
    def test_writes_during_leader_crash_wait_for_new_leader_and_stay_in_order(self) -> None:
        """Writes keep their order both on the node that wins the election and on the node that forwards to it."""
        cluster = self.cluster
        cluster.crash(self.leader.node_id)
        writes: dict[int, list[Deferred[Any]]] = {node_id: [] for node_id in cluster.nodes}
        for _ in range(40):
            for node_id, node in cluster.nodes.items():
                writes[node_id].append(node.propose(["add", str(node_id), 1], retry=False))
            cluster.run(0.1)
        for each in writes.values():
            self.assertEqual([cluster.result(write) for write in each], list(range(1, 41)))

    def test_writes_wait_until_leadership_transfer_completes(self) -> None:
        for at_leader in (True, False):
            leader = self.cluster.leader()
            target, other = self.cluster.followers()
            self.cluster.network.clog(leader.peer_address, target.peer_address)
            transfer = leader.transfer_leadership(target.node_id)
            writes = [
                (leader if at_leader else other).propose(["add", str(at_leader), 1], retry=False) for _ in range(3)
            ]
            self.cluster.run(0.5)
            self.cluster.network.unclog(leader.peer_address, target.peer_address)
            self.assertEqual([self.cluster.result(write) for write in writes], [1, 2, 3])
            self.cluster.result(transfer)
            self.cluster.settle()

    def test_writes_wait_until_leadership_transfer_has_failed(self) -> None:
        self.cluster.isolate(self.follower)
        transfer = self.leader.transfer_leadership(self.follower.node_id)
        hurried = self.leader.propose(["add", "n", 1], timeout=0.5, retry=False)
        writes: list[Deferred[Any]] = []
        for _ in range(40):
            writes += count(self.leader, 1)
            self.cluster.run(0.1)
        self.cluster.error(transfer)
        self.cluster.error(hurried, TransferInProgress)
        self.assertEqual([self.cluster.result(write) for write in writes], list(range(1, 41)))

    def test_write_that_times_out_or_is_cancelled_while_it_waits_is_never_applied(self) -> None:
        """That holds both on the node that wins the election and on the node that forwards to it."""
        cluster = self.cluster
        cluster.isolate(self.follower)  # so that the two cannot hold an election yet
        cluster.crash(self.leader.node_id)
        cluster.until(lambda: all(node.leader_id is None for node in cluster.nodes.values()))

        patient = [count(node, 1, timeout=20)[0] for node in cluster.nodes.values()]
        hurried = [node.propose(["set", "late", 1], retry=False, timeout=0.1) for node in cluster.nodes.values()]
        unwanted = [node.propose(["set", "unwanted", 1], retry=False, timeout=20) for node in cluster.nodes.values()]
        for write in hurried:
            self.assertFalse(cluster.error(write).may_have_happened)
        for write in unwanted:
            write.cancel()
            self.failureResultOf(write, CancelledError)

        cluster.network.heal()
        for write in patient:
            cluster.result(write)
        cluster.settle()
        self.assertEqual(cluster.states(), [{"n": 2}] * 2)

    def test_write_that_the_old_leader_refuses_late_goes_to_the_new_one(self) -> None:
        cluster, network = self.cluster, self.cluster.network
        node, target = cluster.followers()
        network.clog(node.peer_address, self.leader.peer_address)
        [first] = count(node, 1)
        cluster.run(0.05)
        cluster.result(self.leader.transfer_leadership(target.node_id))
        self.assertEqual(cluster.result(count(node, 1)[0]), 1)
        network.unclog(node.peer_address, self.leader.peer_address)
        self.assertEqual(cluster.result(first, 0.2), 2)

    @pytest.mark.slow
    def test_node_refuses_writes_immediately_after_two_election_timeouts_without_leader(self) -> None:
        node = self.follower
        self.cluster.isolate(node)
        self.cluster.until(lambda: node.leader_id is None)
        self.cluster.error(count(node, 1, forward=False)[0], NotLeader, seconds=0.01)
        [write] = count(node, 1, timeout=5)
        self.cluster.run(4.9)
        self.assertNoResult(write)
        self.cluster.error(write, NotLeader, seconds=0.2)
        self.cluster.run(1.1)  # two of the longest election timeouts, 6 s, have now passed
        self.cluster.error(count(node, 1)[0], NotLeader, seconds=0.01)

    @pytest.mark.slow
    def test_shutdown_does_not_wait_for_a_leader(self) -> None:
        node = self.follower
        self.cluster.isolate(node)
        self.cluster.until(lambda: node.leader_id is None)
        [write] = count(node, 1, timeout=600)
        self.cluster.run(0.1)
        self.cluster.result(node.shutdown(), seconds=0.5)
        self.failureResultOf(write, NodeStopped)

    @pytest.mark.slow
    def test_delayed_write_does_not_block_later_ones(self) -> None:
        cluster, node = self.cluster, self.follower
        link = cluster.network.link(node.peer_address, self.leader.peer_address)
        link.delay = (20.0, 20.0)
        late = node.propose(["set", "k", "late"], timeout=600, retry=False)
        cluster.run(0.02)
        link.delay = (0.001, 0.001)
        cluster.result(node.propose(["set", "k", "next"], retry=False))
        self.assertEqual(cluster.result(late), "next")

    @pytest.mark.slow
    def test_large_write_on_a_slow_link_is_not_overtaken(self) -> None:
        """The follower holds back the next write, because ordered calls would have to repeat the large one."""
        cluster, node = self.cluster, self.follower
        link = cluster.network.link(node.peer_address, self.leader.peer_address)
        link.delay = (3.0, 3.0)
        large = node.propose(["set", "k", "x" * 100_000], timeout=60, retry=False)
        cluster.run(0.02)
        link.delay = (0.001, 0.001)
        self.assertEqual(cluster.result(node.propose(["set", "k", "next"], retry=False)), "x" * 100_000)
        cluster.result(large)
