"""Tests the upgrade of the rate limiter, under pytest or trial."""

import limiter_1
import limiter_2
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus.errors import CommandTooNew
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing.simulation import simulate


def commands(random, client):
    """Commands of version 2. There are few keys, so that some requests are refused."""
    key = random.choice("ab")
    if random.random() < 0.02:
        return limiter_2.Reset(key)
    return limiter_2.Take(key, cost=random.choice([1, 1, 1, 3]))


class UpgradeTests(SynchronousTestCase):
    def test_upgrade_survives_random_faults(self):
        simulate(limiter_1.limiter, upgrade_to=limiter_2.limiter, commands=commands, seeds=range(5))

    def test_new_command_is_refused_until_all_nodes_are_upgraded(self):
        with Cluster(limiter_1.limiter) as cluster:
            cluster.restart(1, limiter_2.limiter)
            self.assertTrue(cluster.propose(limiter_2.Take("a"), at=1))
            self.assertTrue(cluster.propose(limiter_1.Take("a"), at=2))
            self.assertRaises(CommandTooNew, cluster.propose, limiter_2.Reset("a"), at=1)

            cluster.restart(2, limiter_2.limiter)
            cluster.restart(3, limiter_2.limiter)
            cluster.advance(5)
            self.assertEqual(cluster.read(lambda limits: limits.windows["a"].used), 2)
            self.assertTrue(cluster.propose(limiter_2.Reset("a")))
