"""Waiting for a state of a node."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.task import Clock
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeTestCase
from zlayer_consensus.errors import DeadlineExceeded
from zlayer_consensus.node._base._clock import NodeClock
from zlayer_consensus.node._base._deadlines import Deadlines

from ..kits.turns import turn


class WaitTests(NodeTestCase):
    @pytest.mark.slow
    def test_wait_for_applied_index_fires_once_the_entry_is_applied(self) -> None:
        index = self.leader.metrics().last_applied + 1
        waiting = self.follower.wait.applied_index_at_least(index, timeout=5.0)
        self.cluster.run(1.0)
        self.assertNoResult(waiting)
        self.cluster.result(self.leader.propose(["time"]))
        self.assertEqual(self.cluster.result(waiting).last_applied, index)

    def test_waits_for_leader_and_role_fire_when_leadership_moves(self) -> None:
        node = self.follower
        term = node.metrics().term + 1
        waiting = [node.wait.metrics(lambda status: status.leader_id == node.node_id), node.wait.state("leader")]
        self.cluster.result(self.leader.transfer_leadership(node.node_id))
        for each in waiting:
            self.assertEqual(self.cluster.result(each).term, term)
        self.assertEqual(self.cluster.result(self.leader.wait_for_leader(timeout=5.0)), node.node_id)

    def test_wait_for_voter_ids_requires_an_exact_match(self) -> None:
        self.cluster.result(self.leader.wait.voter_ids({1, 2, 3}, timeout=1.0))
        error = self.cluster.error(self.leader.wait.voter_ids({1, 2}, timeout=0.5), DeadlineExceeded)
        self.assertEqual(error.operation, "waiting for the voters [1, 2]")

    @pytest.mark.slow
    def test_wait_fires_immediately_if_condition_already_holds(self) -> None:
        self.successResultOf(self.leader.wait.metrics(lambda metrics: metrics.role == "leader"))

    @pytest.mark.slow
    def test_wait_fails_at_its_timeout(self) -> None:
        """The error names what the caller was waiting for (J-47)."""
        error = self.cluster.error(
            self.leader.wait.metrics(lambda m: False, timeout=0.5, what="rain"), DeadlineExceeded, seconds=0.6
        )
        self.assertEqual(error.operation, "waiting for rain")

    @pytest.mark.slow
    def test_exception_in_predicate_fails_the_wait(self) -> None:
        self.failureResultOf(self.leader.wait.metrics(lambda m: bool(1 / 0)), ZeroDivisionError)
        calls: list[Any] = []

        def fails_later(_metrics: Any) -> bool:
            calls.append(None)
            return bool(len(calls) > 1 and 1 / 0)

        waiting = self.leader.wait.metrics(fails_later)
        self.cluster.result(self.leader.propose(["time"]))
        self.failureResultOf(waiting, ZeroDivisionError)

    @pytest.mark.slow
    def test_cancelled_wait_fails_with_cancelled_error(self) -> None:
        waiting = self.leader.wait.metrics(lambda m: False, timeout=5.0)
        waiting.cancel()
        self.failureResultOf(waiting, CancelledError)
        self.cluster.result(self.leader.propose(["time"]))


class _Item(Deferred[Any]):
    deadline = 0.0

    def expire(self) -> None:
        self.callback("expired")


class DeadlineTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.clock = Clock()
        self.deadlines = Deadlines(NodeClock(self.clock, lambda _what, error: self.fail(error)))

    def item(self, at: float, usual: bool) -> _Item:
        item = _Item()
        item.deadline = at
        self.deadlines.add(item, usual)
        return item

    def test_items_expire_at_their_deadlines_using_one_timer(self) -> None:
        usual = [self.item(at, True) for at in (1.0, 2.0, 2.0)]
        odd = [self.item(at, False) for at in (3.0, 0.5, 1.5)]
        self.assertEqual(len(self.clock.getDelayedCalls()), 1)
        for step, expired in (
            (0.5, {4}),
            (0.5, {0, 4}),
            (0.5, {0, 4, 5}),
            (0.5, {0, 1, 2, 4, 5}),
            (1.0, set(range(6))),
        ):
            self.clock.advance(step)
            self.assertEqual({n for n, item in enumerate(usual + odd) if item.called}, expired)
        self.assertEqual(self.clock.getDelayedCalls(), [])

    def test_many_items_expire_over_several_reactor_turns(self) -> None:
        """Expiring all of them in one turn would delay other work."""
        items = [self.item(1.0, usual) for usual in (True, False) for _ in range(50)]
        for item in items:
            _ = item.addCallback(lambda _: setattr(self.clock, "rightNow", self.clock.rightNow + 0.0015))
        self.clock.rightNow = 1.0
        ended: list[int] = []
        while len(ended) < 20 and not all(item.called for item in items):
            turn(self.clock)
            ended.append(sum(bool(item.called) for item in items))
        per_turn = 7  # with the seventh callback, a turn has lasted longer than its 10 ms
        self.assertEqual(ended, [*range(per_turn, 100, per_turn), 100])

    def test_completed_operations_are_released_before_their_deadlines(self) -> None:
        """Keeping completed operations until their deadlines would make memory grow with the request rate."""
        for usual in (True, False):
            for _ in range(3000):
                self.item(10.0, usual).callback(None)
        # Of the 3,000 calls in each, the queue keeps almost none. The heap is cleaned whenever it has a few hundred.
        self.assertLess(len(self.deadlines._in_order), 10)
        self.assertLess(len(self.deadlines._heap), 600)
