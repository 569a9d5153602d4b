"""By default, a node repeats a command through an election, and it is applied at most once."""

from __future__ import annotations

from typing import Any

import pytest
from twisted.internet.defer import Deferred

import zlayer_consensus as zc
from tests.kits.simulated_nodes.applications import ApplicationTestCase


class CounterTestCase(ApplicationTestCase):
    application: Any

    def add(self, steps: list[int]) -> Any:
        """Return a command that adds the steps and returns the count. It is refused if the first is negative."""
        raise NotImplementedError

    def steps_of(self, command: Any) -> list[int]:
        raise NotImplementedError

    def count(self) -> int:
        raise NotImplementedError


class RetryCases(CounterTestCase):
    def setUp(self) -> None:
        self.leader = self.start(self.application, 1, 2, 3)
        self.follower, self.other = self.cluster.followers()
        self.cluster.result(self.follower.propose(self.add([0])))  # registers the session

    def lose_the_reply(self, call: Any, **options: Any) -> Deferred[Any]:
        """Propose at the follower, and kill the leader once the entry is certain to survive it."""
        self.cluster.step, last = 0.0005, self.other.metrics().last.index
        proposing: Deferred[Any] = self.follower.propose_with_index(call, **options)
        self.cluster.until(lambda: min(each.metrics().last.index for each in (self.follower, self.other)) > last)
        self.kill(self.leader.node_id)
        self.cluster.step = 0.005
        return proposing

    def test_command_whose_leader_dies_before_it_replies_is_applied_once(self) -> None:
        last = self.other.metrics().last.index
        applied = self.cluster.result(self.lose_the_reply(self.add([1])))
        self.assertGreater(applied.index, last + 1)  # it is that of a repetition
        self.assertEqual((applied.result, self.count()), (1, 1))

    def test_error_of_a_repeated_command_is_its_result(self) -> None:
        self.cluster.error(self.lose_the_reply(self.add([-1])), zc.DomainError)

    def test_call_with_its_own_session_is_not_repeated(self) -> None:
        session = self.cluster.result(self.follower.register_session())
        proposing = self.lose_the_reply(self.add([1]), session=session, sequence=1)
        self.cluster.error(proposing, zc.OutcomeUnknown)

    def test_call_that_may_not_be_forwarded_fails_at_once(self) -> None:
        self.cluster.error(self.follower.propose(self.add([1]), forward=False), zc.NotLeader, 0.01)

    def test_failure_after_an_unknown_attempt_is_an_unknown_outcome(self) -> None:
        proposing = self.lose_the_reply(self.add([1]), timeout=8)
        self.kill(self.other.node_id)
        self.assertIn("a repetition ended with", str(self.cluster.error(proposing, zc.OutcomeUnknown, 8.1)))

    def test_stop_after_an_unknown_attempt_is_an_unknown_outcome(self) -> None:
        proposing = self.lose_the_reply(self.add([1]), timeout=60)
        self.kill(self.other.node_id)
        self.cluster.run(7)
        self.cluster.stop(self.follower.node_id)
        self.cluster.error(proposing, zc.OutcomeUnknown, 0.1)

    @pytest.mark.slow
    def test_command_that_was_never_sent_has_a_definite_failure(self) -> None:
        self.cluster.isolate(self.leader)
        self.assertFalse(self.cluster.error(self.leader.propose(self.add([1]), timeout=0.1)).may_have_happened)

    @pytest.mark.slow
    def test_command_outlasts_an_outage_and_later_changes_of_the_callers_object(self) -> None:
        self.kill(self.leader.node_id)
        self.kill(self.other.node_id)
        self.cluster.run(5)
        call = self.add([1])
        proposing = self.follower.propose(call, timeout=60)
        self.steps_of(call).append(10)
        self.cluster.run(20)
        self.restart(self.other.node_id)
        self.assertEqual(self.cluster.result(proposing), 1)

    @pytest.mark.slow
    def test_many_commands_are_each_applied_once_and_in_order_although_the_leader_dies(self) -> None:
        last = self.other.metrics().last.index
        many = [self.follower.propose(self.add([1]), timeout=30) for _ in range(600)]
        self.cluster.until(lambda: self.other.metrics().last.index > last + 1)
        self.kill(self.leader.node_id)
        self.assertEqual(list(map(self.cluster.result, many)), list(range(1, 601)))


class ExpiredSessionCases(CounterTestCase):
    def test_command_is_applied_once_if_its_session_expires_between_two_attempts(self) -> None:
        """The cluster cannot recognise the command in a new session, so the node has to give up."""
        leader = self.start(self.application, 1, 2, 3, max_sessions=1)
        follower, _ = self.cluster.followers()
        self.cluster.result(follower.propose(self.add([0])))  # registers the session
        self.cluster.step, last = 0.0005, leader.metrics().last.index
        proposing = follower.propose(self.add([1]), timeout=30)
        self.cluster.until(lambda: leader.metrics().last.index > last)
        self.cluster.isolate(follower)
        self.cluster.step = 0.005
        self.cluster.result(leader.register_session())  # which replaces the follower's
        self.cluster.run(4)
        self.cluster.network.heal()
        self.cluster.until(lambda: proposing.called)
        self.assertEqual(self.count(), 1)
        self.cluster.error(proposing, zc.OutcomeUnknown)
