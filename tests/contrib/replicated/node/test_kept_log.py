"""The log of a class does not go back to the older snapshot, because nothing replays it."""

from __future__ import annotations

from twisted.trial.unittest import SynchronousTestCase

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import Counter
from tests.kits.simulated_nodes.node_cluster import DiskCluster


class OlderSnapshotTests(SynchronousTestCase):
    def test_log_of_a_class_keeps_only_the_configured_entries(self) -> None:
        application = zc.Application(Counter)
        cluster = DiskCluster(self, application=lambda: (application.make_machine(),), max_in_snapshot_log_to_keep=5)
        cluster.application = application
        node = cluster.bootstrap(1)
        for _ in range(20):
            cluster.result(node.propose(Counter.add()))

        cluster.run(1.1)  # the node measures its log
        cluster.result(node.snapshot())
        self.assertEqual(node.metrics().last_applied - 5, node.metrics().purged)
