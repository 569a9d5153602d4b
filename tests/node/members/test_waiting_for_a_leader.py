"""Calls that need a leader wait for one, as ``propose`` does."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import pytest
from twisted.internet.defer import Deferred
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, NodeTestCase
from zlayer_consensus.errors import NodeStopped, NotLeader, OutcomeUnknown
from zlayer_consensus.node import ConsensusNode

CALLS: dict[str, Callable[..., Deferred[Any]]] = {
    "add_learner": lambda node, **options: node.add_learner(4, "node4:7000", **options),
    "change_membership": lambda node, **options: node.change_membership({1, 2, 3, 4}, **options),
    "promote_member": lambda node, **options: node.promote_member(1, **options),
    "transfer_leadership": lambda node, **options: node.transfer_leadership(node.node_id, **options),
    "register_session": lambda node, **options: node.register_session(**options),
    "check_writes": lambda node, **options: node.check_writes(**options),
    "ensure_linearizable": lambda node, **options: node.ensure_linearizable(**options),
}


class NewClusterTests(SynchronousTestCase):
    def test_voter_can_be_added_right_after_the_bootstrap(self) -> None:
        cluster = NodeCluster(self)
        first, second = cluster.make(1), cluster.make(2)

        async def start() -> None:
            await first.bootstrap()
            await first.add_voter(2, second.peer_address)

        cluster.result(Deferred.fromCoroutine(start()))
        self.assertEqual(first.voter_ids, {1, 2})


class NewLeaderTests(NodeTestCase):
    """A leader has been elected, but has not committed an entry of its term yet."""

    def setUp(self) -> None:
        super().setUp()
        self.elected = self.follower
        self.cluster.network.default.delay = (0.02, 0.02)
        _ = self.leader.transfer_leadership(self.elected.node_id).addErrback(lambda _superseded: None)
        self.cluster.until(lambda: self.elected.is_leader)
        self.assertFalse(self.elected.metrics().leads)

    def test_change_waits_for_that_entry(self) -> None:
        self.cluster.result(self.elected.remove_member(self.leader.node_id, retain=True, forward=False))

    def test_waiting_change_fails_definitely_when_leadership_is_lost(self) -> None:
        change = self.elected.remove_member(self.leader.node_id, retain=True, forward=False)
        self.cluster.isolate(self.elected)
        self.cluster.run(6.0, step=0.1)
        self.failureResultOf(change, NotLeader)


class LongOutageTests(NodeTestCase):
    def cut_off(self) -> ConsensusNode:
        """Return a member that has had no leader for a long time."""
        node = self.cluster.followers()[0]
        self.cluster.isolate(node)
        self.cluster.run(20, step=0.1)
        return node

    @pytest.mark.slow
    def test_every_call_succeeds_when_a_leader_returns_within_its_timeout(self) -> None:
        self.cluster.make(4)
        for name, call in CALLS.items():
            with self.subTest(name):
                waiting = call(self.cut_off(), timeout=60)
                self.cluster.run(20, step=0.1)
                self.assertNoResult(waiting)
                self.cluster.network.heal()
                self.cluster.result(waiting)

    def test_every_call_fails_definitely_at_its_timeout(self) -> None:
        node = self.cut_off()
        for name, call in CALLS.items():
            with self.subTest(name):
                started = self.cluster.clock.seconds()
                self.cluster.error(call(node, timeout=2), NotLeader)
                self.assertApproximates(self.cluster.clock.seconds() - started, 2, 0.25)

    def test_call_that_must_not_be_forwarded_fails_at_once(self) -> None:
        node = self.cut_off()
        for name in CALLS.keys() - {"check_writes"}:
            self.cluster.error(CALLS[name](node, forward=False), NotLeader, seconds=0.05)

    def test_calls_for_remote_callers_fail_at_once_so_that_these_try_another_member(self) -> None:
        node = self.cut_off()
        impatient = node.without_waiting()
        for name in CALLS.keys() - {"ensure_linearizable", "transfer_leadership"}:
            self.cluster.error(CALLS[name](impatient), NotLeader, seconds=0.05)
        self.cluster.error(impatient.transfer_leadership(node.node_id), NotLeader, seconds=0.05)

    def test_waiting_call_fails_definitely_when_the_node_stops(self) -> None:
        node = self.cut_off()
        waiting = [call(node, timeout=60) for call in CALLS.values()]
        self.cluster.run(1)
        self.cluster.stop(node.node_id)
        for each in waiting:
            self.cluster.error(each, NodeStopped)

    def test_change_waits_for_the_end_of_a_transfer(self) -> None:
        target = self.cluster.followers()[0]
        transfer = self.leader.transfer_leadership(target.node_id)
        self.cluster.result(self.leader.remove_member(self.leader.node_id, retain=True))
        self.assertEqual(self.cluster.result(transfer), target.node_id)

    def test_change_with_an_unknown_outcome_is_not_repeated(self) -> None:
        leader, (removed, _) = self.leader, self.cluster.followers()
        self.cluster.isolate(leader)
        waiting = leader.remove_member(removed.node_id, force=True, timeout=60)
        self.cluster.run(10, step=0.1)
        self.cluster.network.heal()
        self.cluster.error(waiting, OutcomeUnknown, seconds=61)
        self.cluster.settle()
        self.assertEqual(self.cluster.leader().voter_ids, {1, 2, 3})
