"""Tests of the locks, for pytest or trial."""

from leases import leases
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.testing import Cluster


class LeaseTests(SynchronousTestCase):
    def setUp(self):
        self.cluster = Cluster(leases)
        self.addCleanup(self.cluster.close)

    def take(self, owner):
        return self.cluster.propose(["door", owner, 30_000])[0]

    def test_lock_expires_unless_it_is_renewed(self):
        for _ in range(3):
            self.assertEqual(self.take("anna"), "anna")
            self.cluster.advance(29)
            self.assertEqual(self.take("bert"), "anna")
        self.cluster.advance(2)
        self.assertEqual(self.cluster.read(len), 0)
        self.assertEqual(self.take("bert"), "bert")

    def test_lock_survives_a_leader_crash(self):
        self.take("anna")
        old = self.cluster.leader()
        self.cluster.crash(old)
        self.assertEqual(self.take("bert"), "anna")
        self.cluster.restart(old)
        self.assertEqual(self.cluster.read(list, at=old), ["door"])

    def test_partitioned_node_is_stale_until_it_reconnects(self):
        self.cluster.partition([3])
        self.take("anna")
        self.assertEqual(self.cluster.read(list, at=3, linearizable=False), [])
        self.cluster.heal()
        self.assertEqual(self.cluster.read(list, at=3), ["door"])
