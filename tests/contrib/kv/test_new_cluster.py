"""After a restore, no revision is issued twice, and no watch misses an event without knowing it."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.disasters import back_up, restore, restore_survivors
from tests.kits.simulated_nodes.node_cluster import DiskCluster
from zlayer_consensus import ConsensusNode, DomainError
from zlayer_consensus._access.rights import ANYBODY
from zlayer_consensus.contrib.kv import (
    TYPES,
    Command,
    Grant,
    KeyValueMachine,
    KeyValueService,
    Put,
    Watch,
    Watcher,
    decode_result,
    encode,
)

NOW_MS = 1_800_000_000_000
NOW_US = NOW_MS * 1000


class NewClusterTests(SynchronousTestCase):
    """Revisions, watches and leases in a cluster that is restored from a backup or from surviving nodes."""

    def setUp(self) -> None:
        self.cluster = DiskCluster(self, application=lambda: (KeyValueMachine(),))
        self.cluster.types = TYPES

    def execute(self, command: Command) -> Any:
        return decode_result(self.cluster.result(self.cluster.leader().propose(encode(command))))

    def put(self) -> int:
        return int(self.execute(Put(b"key", b"value")).revision)

    def watch(self, node: ConsensusNode, start_revision: int = 0) -> Watcher:
        service = KeyValueService(node)
        return self.cluster.result(service.watch(ANYBODY, Watch(b"key", start_revision=start_revision)))

    def start(self, *ids: int) -> list[ConsensusNode]:
        return [self.cluster.make(node_id) for node_id in ids]

    @pytest.mark.slow
    def test_restored_cluster_skips_to_a_new_revision_and_old_watches_fail(self) -> None:
        """Clients may have seen revisions that the backup lacks, so the revision jumps to the time in microseconds."""
        leader = self.cluster.bootstrap(1, 2, 3)
        saved = self.put()
        backup = back_up(self.cluster, leader)
        lost = [self.put() for _ in range(3)]
        restore(self.cluster, backup, 1, 2, 3, time_ms=NOW_MS)
        nodes = self.start(1, 2, 3)
        self.assertEqual({(each.machine.revision, each.machine.compacted_revision) for each in nodes}, {(NOW_US,) * 2})
        self.assertEqual(self.put(), NOW_US + 1)
        for revision in (saved, saved + 1, lost[-1] + 1):
            self.assertEqual(self.cluster.error(self.watch(nodes[0], revision).read(), DomainError).reason, "compacted")
        [event] = self.cluster.result(self.watch(nodes[0], NOW_US + 1).read()).events
        self.assertEqual((event.kv.create_revision, event.kv.version), (saved, 2))

    def test_revision_increases_across_restores_even_if_the_clock_goes_back(self) -> None:
        self.cluster.bootstrap(1, 2, 3, 4, 5)
        self.put()
        self.cluster.settle()
        restore_survivors(self.cluster, 1, 2, time_ms=NOW_MS)
        self.start(1, 2)
        self.assertEqual(self.put(), NOW_US + 1)
        self.cluster.settle()
        restore_survivors(self.cluster, 2, time_ms=1)
        [node] = self.start(2)
        self.assertEqual((self.put(), node.machine.compacted_revision), (NOW_US + 3, NOW_US + 2))

    def test_revision_stays_below_2_to_the_53_if_the_clock_is_far_in_the_future(self) -> None:
        """A restore derives the revision from the clock, and a float cannot hold every integer above 2**53."""
        restore(self.cluster, back_up(self.cluster, self.cluster.bootstrap(1)), 1, time_ms=(1 << 63) - 1)
        self.start(1)
        self.assertTrue(NOW_US < self.put() < (1 << 53) - 10**14)

    def test_restored_leases_keep_their_remaining_time(self) -> None:
        leader = self.cluster.bootstrap(1)
        self.execute(Put(b"lock", b"", lease=self.execute(Grant(20)).lease))
        self.cluster.run(10, step=0.1)
        self.put()
        restore(self.cluster, back_up(self.cluster, leader), 1, time_ms=NOW_MS)
        self.cluster.run(100, step=10)
        [node] = self.start(1)
        self.cluster.run(9, step=0.1)
        self.assertEqual(node.machine.leases, 1)
        self.cluster.run(6, step=0.1)
        self.assertEqual((node.machine.leases, node.machine.revision), (0, NOW_US + 1))
