"""A restart costs one comparison of the states, even if a digest takes long."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.internet.task import deferLater
from zope.interface import implementer

from tests.kits.simulated_nodes.node_cluster import apply
from tests.node._helpers import UpgradeTestCase
from zlayer_consensus import Application, FunctionStateMachine
from zlayer_consensus.storage import IStateDigest

SECONDS = 2.0
"""How long a digest takes."""

pytestmark = pytest.mark.slow


class RestartTests(UpgradeTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.cluster.step = 0.02
        self.install(self.release(1))
        self.cluster.result(self.cluster.bootstrap(1, 2, 3).transfer_leadership(1))
        self.leader = self.cluster.leader()
        self.cluster.result(self.leader.propose(["set", "a", 1]))
        self.wait_until_compared(3)
        self.leader.machine.digests = 0

    def release(self, version: int) -> Application:
        clock = self.cluster.clock

        @implementer(IStateDigest)
        class Machine(FunctionStateMachine):
            digest_kind = "slow"
            digests = 0
            seconds = SECONDS

            def state_digest(self) -> Deferred[bytes]:
                self.digests += 1
                return deferLater(clock, self.seconds, lambda: b"equal")

        return Application(lambda: Machine({}, apply), name="slow", version=version)

    def wait_until_compared(self, node_id: int) -> float:
        """Wait as ``status --wait`` does, and return the seconds."""
        own: Any = self.cluster.nodes[node_id].metrics().digest

        def is_compared() -> bool:
            digest: Any = self.leader.metrics().digest
            return bool((digest.compared or 0) > own.started_after)

        started = self.cluster.clock.seconds()
        self.cluster.until(is_compared)
        return self.cluster.clock.seconds() - started

    def test_each_restart_is_compared_at_once_and_only_once(self) -> None:
        for count, node_id in enumerate((2, 3, 2), 1):
            # After a change, the member stops with a snapshot, so it need not first hash its state to check a replay.
            self.cluster.result(self.cluster.nodes[node_id].propose(["set", "a", count]))
            self.replace(node_id, self.release(1))
            self.assertLess(self.wait_until_compared(node_id), 2 * SECONDS)
            self.assertEqual(self.leader.machine.digests, count)

    def test_leader_polls_until_a_slower_member_has_reported(self) -> None:
        self.cluster.nodes[2].machine.seconds = 3 * SECONDS
        self.replace(3, self.release(1))
        self.assertLess(self.wait_until_compared(3), 4 * SECONDS)
        self.assertEqual(self.leader.machine.digests, 1)

    def deploy_until_the_last_comparison(self) -> None:
        """Give all members version 2, and return when the comparison after the last restart begins."""
        for node_id in (1, 2):
            self.replace(node_id, self.release(2))
        self.leader = self.cluster.leader()
        if self.leader.node_id == 3:
            self.cluster.result(self.leader.transfer_leadership(1))
            self.leader = self.cluster.leader()
        self.wait_until_compared(2)

        self.leader.machine.digests = 0
        self.replace(3, self.release(2))
        self.cluster.until(lambda: self.leader.machine.digests == 1)

    def assert_rise_without_another_comparison(self) -> None:
        self.cluster.until(lambda: self.leader.metrics().cluster_version == 2, seconds=SECONDS + 1)
        self.assertEqual(self.leader.machine.digests, 1)

    def test_comparison_after_the_last_restart_also_lets_the_version_rise(self) -> None:
        self.deploy_until_the_last_comparison()
        self.assert_rise_without_another_comparison()

    def test_member_that_is_silent_for_a_moment_does_not_discard_that_comparison(self) -> None:
        self.deploy_until_the_last_comparison()
        self.cluster.isolate(self.cluster.nodes[3])
        self.cluster.run(SECONDS / 2)
        self.cluster.network.heal()
        self.assert_rise_without_another_comparison()

    def test_member_that_restarts_during_that_comparison_is_compared_before_the_rise(self) -> None:
        self.deploy_until_the_last_comparison()
        self.cluster.crash(3)
        node = self.replace(3, self.release(2))
        self.cluster.until(lambda: self.leader.metrics().cluster_version == 2)
        digest: Any = node.metrics().digest
        self.assertGreater(digest.index, digest.started_after)


class SingleMemberTests(UpgradeTestCase):
    def test_rise_does_not_wait_for_the_offers_of_other_members(self) -> None:
        old = Application(lambda: FunctionStateMachine({}, apply), name="single")
        self.install(old)
        self.cluster.result(self.cluster.bootstrap(1).propose(["set", "a", 1]))
        node = self.replace(1, old.replace(version=2))
        self.cluster.until(lambda: node.metrics().applied_version == 2, seconds=1)
