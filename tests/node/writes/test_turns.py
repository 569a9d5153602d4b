"""A backlog waits at the leader before the log, where the sessions take turns."""

from __future__ import annotations

from collections import deque
from typing import Any
from unittest.mock import Mock

from twisted.internet.defer import Deferred, DeferredList, gatherResults
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.simulated_nodes.node_cluster import NodeCluster, parts
from zlayer_consensus import ConsensusConfig
from zlayer_consensus.errors import DeadlineExceeded, NodeStopped, NotLeader, OutcomeUnknown
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.node._writes._turns import Turns
from zlayer_consensus.storage import MemStateMachine

_LARGE = bytes(200_000)
"""A batch is complete with 21 of these commands."""


class TurnsTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.cluster = NodeCluster(self)
        self.cost = 0.0
        self.cluster.make_machine = lambda: MemStateMachine([], self.apply)  # type: ignore[method-assign]
        self.leader = self.cluster.bootstrap(1, 2, 3)
        self.followers = self.cluster.followers()
        for node in self.cluster.nodes.values():
            self.cluster.result(node.propose("register"))

    def apply(self, state: list[Any], command: Any) -> int:
        self.cluster.clock.rightNow += self.cost
        state.append(command)
        return len(state)

    def burst(self, node: ConsensusNode, count: int, **options: Any) -> list[Deferred[Any]]:
        return [node.propose(number, **options) for number in range(count)]

    def errors_of(self, calls: list[Deferred[Any]]) -> list[type]:
        outcomes = self.cluster.result(DeferredList(calls, consumeErrors=True))
        return [type(outcome.value) for _, outcome in outcomes]

    def test_command_of_another_node_overtakes_a_backlog_that_keeps_its_order(self) -> None:
        self.cost = 0.01
        for busy in (self.leader, self.followers[0]):
            calls = self.burst(busy, 200, timeout=60)
            small: list[Deferred[Any]] = []
            calls[20].addCallback(
                lambda result, small=small: small.append(self.followers[1].propose("small")) or result
            )
            positions = self.cluster.result(gatherResults(calls), 60)
            self.assertEqual(sorted(positions), positions)
            self.assertLess(self.cluster.result(small[0]), positions[100])

    def test_many_sessions_leave_a_node_its_share(self) -> None:
        sessions = [self.cluster.result(self.leader.register_session()) for _ in range(20)]
        self.cost = 0.01
        own = self.burst(self.leader, 100, timeout=60)
        later = [
            self.leader.propose(0, session=each, sequence=n, timeout=60) for n in range(1, 21) for each in sessions
        ]
        positions = self.cluster.result(gatherResults(own + later), 60)
        self.assertLess(positions[99], 210)

    def appended_at_once(self, commands: list[Any]) -> int:
        """Return how many of these commands the leader appends before any time passes. Then wait for all of them."""
        before = self.leader.metrics().last.index
        calls = [self.leader.propose(each) for each in commands]
        self.cluster.clock.advance(0)
        appended = self.leader.metrics().last.index - before
        self.cluster.result(gatherResults(calls))
        return appended

    def test_commands_that_need_several_batches_are_appended_without_a_pause(self) -> None:
        self.assertEqual(24, self.appended_at_once([_LARGE] * 24))

    def test_backlog_that_needs_several_batches_fills_the_window_without_a_pause(self) -> None:
        self.assertEqual(32, self.appended_at_once([_LARGE] * 33))

    def test_backlog_of_quick_commands_does_not_wait_for_heartbeats(self) -> None:
        calls = self.burst(self.leader, 500)
        self.cluster.run(ConsensusConfig().heartbeat_interval / 2)
        self.assertEqual(500, sum(each.called for each in calls))

    def test_window_stays_wide_while_bursts_follow_each_other_and_narrows_after_a_quiet_second(self) -> None:
        self.assertEqual(32, self.appended_at_once([0] * 100))
        for _ in range(4):
            self.cluster.run(0.6)
            self.assertEqual(100, self.appended_at_once([0] * 100))

        for _ in range(2):
            self.cluster.run(0.6)
            self.assertEqual(1, self.appended_at_once([0]))
        self.assertEqual(32, self.appended_at_once([0] * 100))

    def test_leader_appends_its_backlog_before_it_stops(self) -> None:
        calls = self.burst(self.leader, 2100, forward=False)  # more than one batch
        self.cluster.result(self.leader.shutdown())
        self.assertEqual(list(range(4, 2104)), self.cluster.result(gatherResults(calls)))

    def test_commands_that_expire_before_their_turn_have_no_effect(self) -> None:
        self.cluster.isolate(self.leader)
        errors = self.errors_of(self.burst(self.leader, 100, timeout=0.05, retry=False))
        self.assertEqual([OutcomeUnknown] * 32 + [DeadlineExceeded] * 68, errors)

    def test_waiting_commands_are_refused_when_the_leadership_ends(self) -> None:
        self.cluster.isolate(self.leader)
        errors = self.errors_of(self.burst(self.leader, 100, timeout=20, forward=False))
        self.assertEqual([NotLeader] * 68, errors[32:])

    def test_waiting_commands_follow_a_transfer_in_their_order(self) -> None:
        self.cost = 0.01
        calls = self.burst(self.leader, 200, timeout=60)
        self.cluster.until(lambda: calls[20].called)
        self.cluster.result(self.leader.transfer_leadership(self.followers[0].node_id))
        self.assertEqual(list(range(4, 204)), self.cluster.result(gatherResults(calls), 60))

    def test_waiting_commands_fail_when_the_node_stops(self) -> None:
        self.cluster.isolate(self.leader)
        counts = parts(self.leader).proposals.counts
        calls = self.burst(self.leader, 100, retry=False)
        self.cluster.run(0.02)
        parts(self.leader).proposals.stop()
        self.assertEqual([NodeStopped] * 68, self.errors_of(calls[32:]))
        self.assertEqual(32, counts.pending)
        self.errors_of(calls[:32])


class WindowTests(SynchronousTestCase):
    def test_window_stays_wide_just_after_a_backlog_that_has_waited_long(self) -> None:
        turns = Turns(wan=False)
        turns.room(unapplied=0, arrived=100, now=0.0)
        turns.hold(deque([Mock()]))
        turns.applied(entries=32, seconds=0.001)
        wide = turns.room(unapplied=0, arrived=0, now=5.0)
        turns.take()
        self.assertGreater(wide, 32)
        self.assertEqual(wide, turns.room(unapplied=0, arrived=100, now=5.1))
