"""On disks that other programs have filled completely, the space reserved for log and snapshots must suffice (S-10)."""

from __future__ import annotations

from functools import partial
from typing import Any

import pytest
from twisted.internet.defer import gatherResults

from tests.kits.simulated_nodes.node_cluster import parts
from tests.kits.simulated_nodes.small_disks import NoFreeSpaceTestCase, SmallDiskCluster
from zlayer_consensus.errors import DeadlineExceeded, OutOfSpace


class NoFreeSpaceTests(NoFreeSpaceTestCase):
    """No disk has a free byte. Deletions still succeed, and the nodes turn them into free space (S-10)."""

    @pytest.mark.slow
    def test_deleting_large_values_makes_cluster_writable_again(self) -> None:
        cluster = self.filled(SmallDiskCluster, 1000)
        self.delete_all(cluster)
        cluster.until(lambda: not any(node.metrics().full for node in cluster.nodes.values()), 300.0)
        cluster.run(0.5)  # the leader learns that with the next heartbeat
        self.assertEqual(1, cluster.result(cluster.leader().propose(["set", "again", "v"])))

    @pytest.mark.slow
    def test_deletions_succeed_although_other_programs_take_all_freed_space(self) -> None:
        """A node refills its own reserves with the space that it frees, before other programs can take it."""
        for size, snapshot in ((1000, True), (1000, False), (1, True)):
            cluster = self.filled(SmallDiskCluster, size, snapshot=snapshot)
            self.delete_all(cluster, partial(self.take_free_space, cluster))

    @pytest.mark.slow
    def test_deletions_succeed_if_state_is_smaller_than_low_space_bytes(self) -> None:
        cluster = self.filled(SmallDiskCluster, 1000, snapshot=False, low_space_bytes=1_000_000)
        self.delete_all(cluster, lambda: self.take_free_space(cluster))

    @pytest.mark.slow
    def test_deletions_on_full_disk_succeed_while_refused_writes_are_retried(self) -> None:
        cluster = self.filled(SmallDiskCluster, 100)
        cluster.until(lambda: all(node.metrics().full for node in cluster.nodes.values()))
        cluster.run(2.0)
        leader, asked = cluster.leader(), 0

        def ask(_: object = None) -> None:
            nonlocal asked
            asked += 1
            if asked < 100:
                _ = leader.propose(["set", "k1", "v"], retry=False).addErrback(ask)

        deleted: list[Any] = []
        for number in range(20):
            ask()
            _ = leader.propose(["delete", f"k{number}"], frees_space=True, retry=False).addBoth(deleted.append)
        cluster.run(5.0)
        self.assertEqual((100, [True] * 20), (min(asked, 100), deleted))

    @pytest.mark.slow
    def test_burst_of_deletions_larger_than_reserve_succeeds(self) -> None:
        cluster = self.filled(SmallDiskCluster, 100)
        cluster.until(lambda: all(node.metrics().full for node in cluster.nodes.values()))
        cluster.run(2.0)
        leader = cluster.leader()
        burst = [leader.propose(["delete", "k" * 500], frees_space=True, timeout=60.0, retry=False) for _ in range(400)]
        self.assertEqual([False] * 400, cluster.outcome(gatherResults(burst, consumeErrors=True), 60.0))
        self.assertEqual([False] * 3, [node.metrics().stopped for node in cluster.nodes.values()])

    @pytest.mark.slow
    def test_full_followers_accept_first_entry_of_new_leader(self) -> None:
        """Until a new leader's first entry is committed, no deletion can commit, so no space could be freed."""
        cluster = self.filled(SmallDiskCluster, 100)
        leader, others = cluster.leader(), cluster.followers()
        wanted = leader.metrics().last.index + 32  # the leader appends no more at once
        for number in range(32):
            _ = leader.propose(["set", f"new{number}", "v" * 1450], retry=False).addErrback(lambda _: None)
        while any(node.metrics().last.index < wanted for node in others):
            cluster.clock.advance(0.0002)
        self.assertTrue(any(node.metrics().commit_index < wanted for node in others))
        cluster.crash(leader.node_id)
        new_leader = cluster.leader({node.node_id for node in others})
        self.assertIs(True, cluster.outcome(new_leader.propose(["delete", "k1"], frees_space=True, timeout=60.0), 60.0))

    @pytest.mark.slow
    def test_deletion_waiting_for_space_fails_at_its_deadline(self) -> None:
        """A write that frees no space is refused immediately, even behind the waiting deletion."""
        cluster = self.filled(SmallDiskCluster, 100)
        cluster.until(lambda: all(node.metrics().full for node in cluster.nodes.values()))
        cluster.run(2.0)
        leader = cluster.leader()
        pressed = property(lambda space: True)
        self.patch(type(parts(leader).space), "writes_must_wait", pressed)
        started = cluster.clock.seconds()
        waiting = leader.propose(["delete", "k1"], frees_space=True, retry=False)
        self.assertIsInstance(cluster.error(leader.propose(["set", "k1", "v"], retry=False)), OutOfSpace)
        self.assertLess(cluster.clock.seconds() - started, 1.0)
        self.assertIsInstance(cluster.error(waiting, DeadlineExceeded, seconds=60.0), DeadlineExceeded)
        cluster.run(0.1)
        self.assertEqual(0, leader.metrics().pending_proposals)
