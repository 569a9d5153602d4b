"""At an overloaded leader, the commands of followers and of clients succeed, or are definitely refused."""

from __future__ import annotations

from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass
from itertools import chain, cycle, islice, repeat
from random import Random
from typing import Any
from unittest.mock import Mock

import pytest
from twisted.internet.defer import Deferred, fail, gatherResults, succeed

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, spend
from tests.kits.simulated_nodes.node_cluster import parts, problems_of
from tests.kits.web.connections import ConnectionsTestCase
from zlayer_consensus.client import ApplicationClient, _caller
from zlayer_consensus.contrib import replicated
from zlayer_consensus.errors import DeadlineExceeded, OutcomeUnknown, Overloaded
from zlayer_consensus.network import OutcomesReply, OutcomesRequest
from zlayer_consensus.node._writes._forward_server import ForwardServer, _Results
from zlayer_consensus.testing._sites import client_site


class Jammed(zc.DomainError):
    pass


@dataclass
class Mill(replicated.Replicated, refusals=Jammed):
    done: int = 0

    @replicated.command
    def grind(self, seconds: float, padding: bytes = b"") -> int:
        spend(seconds)
        self.done += 1
        return self.done

    @replicated.command
    def jam(self, seconds: float) -> None:
        spend(seconds)
        raise Jammed


class FloodTestCase(ClassTestCase):
    def begin(self) -> None:
        self.leader = self.start(Mill, 1, 2, 3)
        self.follower = self.cluster.followers()[0]
        self.cluster.step, self.cluster.network.default.delay = 0.01, (0.005, 0.02)

    def flood(self, caller: Any, seconds: int, timeouts: Sequence[float], padding: int = 0, **options: Any) -> None:
        """Propose ten commands a second, of which the leader can run five, and check their outcomes."""
        calls: list[Deferred[str]] = []
        for timeout in islice(cycle(timeouts), 10 * seconds):
            call = caller.propose(Mill.grind(0.2, bytes(padding)), timeout=timeout, **options)
            calls.append(call.addCallbacks(lambda _: "ok", lambda failure: failure.type.__name__))
            self.cluster.run(0.1)
        names = self.cluster.result(gatherResults(calls))
        outcomes = Counter(names)
        self.assertEqual(outcomes.keys(), {"ok", "Overloaded"}, outcomes)
        self.assertGreater(outcomes["ok"], 3.5 * seconds)  # 70 % of what the leader can run
        self.assertEqual(self.propose(Mill.grind(0)), outcomes["ok"] + 1)


class FollowerTests(FloodTestCase):
    def setUp(self) -> None:
        self.begin()

    @pytest.mark.slow
    def test_commands_go_on_at_the_capacity_of_the_leader(self) -> None:
        self.flood(self.follower, 8, [2])

    @pytest.mark.slow
    def test_commands_with_the_default_timeout_go_on_during_a_long_flood(self) -> None:
        self.flood(self.follower, 40, [10])

    @pytest.mark.slow
    def test_large_commands_that_share_batches_are_refused_in_time(self) -> None:
        self.flood(self.follower, 8, [2], padding=70_000)

    @pytest.mark.slow
    def test_large_commands_that_queue_at_the_follower_are_refused_there_and_reported(self) -> None:
        self.flood(self.follower, 8, [2], padding=600_000)
        self.assertEqual(len(problems_of(self.follower, "too_many_commands")), 1)

    @pytest.mark.slow
    def test_refusal_of_a_hurried_command_does_not_wait_for_patient_ones(self) -> None:
        self.flood(self.follower, 6, [10, 10, 10, 1.5], retry=False)

    def bursts(self, count: int, padding: int = 0, **options: Any) -> None:
        """Propose bursts of 60 commands, whose timeouts alternate. The leader needs 6 s for each."""
        self.propose(Mill.grind(0), self.follower)
        calls: list[Deferred[str]] = []
        for _ in range(count):
            for timeout in [2, 60] * 30:
                call = self.follower.propose(Mill.grind(0.1, bytes(padding)), timeout=timeout, **options)
                calls.append(call.addCallbacks(lambda _: "ok", lambda failure: failure.type.__name__))
            self.cluster.run(2)
        names = self.cluster.result(gatherResults(calls))
        self.assertEqual((set(names[::2]), set(names[1::2])), ({"ok", "Overloaded"}, {"ok"}), Counter(names))
        self.assertEqual(self.propose(Mill.grind(0)), names.count("ok") + 2)

    @pytest.mark.slow
    def test_outcomes_are_definite_if_short_and_long_timeouts_alternate_in_bursts(self) -> None:
        self.bursts(4)

    @pytest.mark.slow
    def test_outcomes_of_such_bursts_are_definite_without_a_session_too(self) -> None:
        self.bursts(2, retry=False)

    @pytest.mark.slow
    def test_outcomes_of_such_bursts_are_definite_if_the_batches_are_large(self) -> None:
        self.bursts(2, padding=2000)

    @pytest.mark.slow
    def test_results_of_slow_batches_arrive_in_the_order_of_their_calls_and_none_waits_for_a_later_one(self) -> None:
        self.propose(Mill.grind(0), self.follower)
        self.cluster.network.default.delay = 0.01, 0.01  # no message overtakes another, as on a stream
        random, results = Random(1), list[object]()
        for _ in range(20):
            for _ in range(10):
                _ = self.follower.propose(Mill.grind(random.choice((0, 0.03))), timeout=6).addBoth(results.append)
            self.cluster.run(0.1)
        self.cluster.until(lambda: len(results) == 200)
        self.assertEqual(results, list(range(2, 2 + 200)))  # a result counts the calls, including the one at the start
        quick, slow = (self.follower.propose(Mill.grind(each)) for each in (0.05, 2.5))
        self.cluster.result(quick, 1)
        self.cluster.result(slow)

    def test_question_for_outcomes_is_repeated_if_it_fails_or_overtakes_its_batch(self) -> None:
        self.propose(Mill.grind(0), self.follower)
        outcomes, faults = ForwardServer.outcomes, [succeed(OutcomesReply()), fail(Overloaded("a queue", 1))]
        self.patch(ForwardServer, "outcomes", lambda *given: faults.pop() if faults else outcomes(*given))
        quick, slow = (self.follower.propose(Mill.grind(each), timeout=each + 2) for each in (0.05, 2.5))
        self.assertEqual((self.cluster.result(quick), self.cluster.result(slow), faults), (2, 3, []))

    def test_reply_has_all_outcomes_if_the_earlier_ones_are_lost(self) -> None:
        self.propose(Mill.grind(0), self.follower)
        outcomes = ForwardServer.outcomes
        self.patch(ForwardServer, "outcomes", lambda *given: outcomes(*given).addCallback(lambda _: Deferred()))
        calls = [self.follower.propose(Mill.grind(0.5), retry=False) for _ in range(3)]
        self.assertEqual(self.cluster.result(gatherResults(calls)), [2, 3, 4])
        self.assertEqual(parts(self.leader).requests._forwarded._unfinished, {})

    def test_question_for_outcomes_ends_with_its_batch(self) -> None:
        self.propose(Mill.grind(0), self.follower)
        seen = Counter[tuple[str, type]]()
        self.cluster.network.watch = lambda kind, _source, _target, message: seen.update([(kind, type(message))])
        calls = [self.follower.propose(Mill.grind(1)), self.follower.propose(Mill.grind(1), timeout=60)]
        self.patch(_Results, "_send_early", lambda _: None)
        self.cluster.result(gatherResults(calls))
        self.cluster.run(0.1)
        self.assertEqual((seen["request", OutcomesRequest], seen["reply", OutcomesReply]), (1, 1))

    def test_patient_command_holds_no_hurried_ones_back_that_follow_it(self) -> None:
        self.propose(Mill.grind(0), self.follower)
        calls = []
        for seconds, timeout in [(0.7, 10), (0, 60), *[(0.05, 1.2)] * 14]:
            calls.append(self.follower.propose(Mill.grind(seconds), timeout=timeout))
            self.cluster.run(0.05)
        outcomes = [each.addErrback(lambda failure: failure.trap(Overloaded)) for each in calls]
        self.assertEqual(self.cluster.result(gatherResults(outcomes, consumeErrors=True))[:3], [2, 3, 4])

    def assert_not_repeated_in_a_long_queue(self, command: zc.Command[Any]) -> None:
        self.propose(Mill.grind(0), self.follower)
        calls, before = [], self.leader.metrics().last.index
        for _ in range(10):
            calls.append(self.follower.propose(command).addErrback(lambda failure: failure.trap(Jammed)))
            self.cluster.run(0.6)
        self.cluster.result(gatherResults(calls))
        self.cluster.run(1)
        self.assertLessEqual(self.leader.metrics().last.index - before, len(calls) + 2)  # two may be those of a digest

    def test_commands_that_wait_at_the_leader_are_not_repeated_while_earlier_ones_get_results(self) -> None:
        self.assert_not_repeated_in_a_long_queue(Mill.grind(1.2))

    def test_commands_that_wait_at_the_leader_are_not_repeated_while_the_method_refuses_earlier_ones(self) -> None:
        self.assert_not_repeated_in_a_long_queue(Mill.jam(1.2))

    def test_timeout_of_one_command_gets_no_other_repeated(self) -> None:
        self.propose(Mill.grind(0), self.follower)
        *patient, hurried = (self.follower.propose(Mill.grind(1), timeout=each) for each in (10, 10, 0.3))
        self.cluster.error(hurried, DeadlineExceeded)
        self.cluster.run(0.65)
        self.assertEqual(parts(self.follower).proposals.counts.pending, 2)  # one attempt for each patient one
        self.assertEqual(self.cluster.result(gatherResults(patient)), [2, 3])

    def test_command_whose_reply_is_lost_is_repeated_although_later_ones_get_results(self) -> None:
        self.propose(Mill.grind(0), self.follower)
        link = self.cluster.network.link(self.follower.peer_address, self.leader.peer_address)
        link.reply_loss, lost = 1, self.follower.propose(Mill.grind(0))
        self.cluster.run(0.2)
        link.reply_loss = 0
        for _ in range(8):
            self.propose(Mill.grind(0.5), self.follower)
        self.assertEqual(self.successResultOf(lost), 2)

    def slow_down(self) -> None:
        """Leave a batch in flight for two seconds, after one whose reply has taken as long."""
        self.propose(Mill.grind(2), self.follower)
        self.addCleanup(self.cluster.result, self.follower.propose(Mill.grind(2.5)))
        self.cluster.run(2)

    def test_command_is_not_sent_if_replies_take_longer_than_its_timeout(self) -> None:
        self.slow_down()
        hurried, patient = (self.follower.propose(Mill.grind(2), timeout=each) for each in (1, 10))
        self.cluster.error(hurried, Overloaded, 0.1)
        self.assertEqual(self.cluster.result(patient), 3)

    def test_repetition_of_a_command_that_has_run_is_sent_although_replies_are_slow(self) -> None:
        session = self.cluster.result(self.leader.register_session())
        self.cluster.result(self.leader.propose(Mill.grind(0), session=session, sequence=1))
        self.slow_down()
        repeated = self.follower.propose(Mill.grind(0), session=session, sequence=1, timeout=1)
        self.assertEqual(self.cluster.result(repeated), 1)

    def test_long_batch_that_is_almost_done_gets_no_other_command_refused(self) -> None:
        self.propose(Mill.grind(0), self.follower)
        burst = [self.follower.propose(Mill.grind(0.2)) for _ in range(12)]
        self.cluster.result(burst[-3])
        self.assertEqual(self.cluster.result(self.follower.propose(Mill.grind(0), timeout=1.5)), 1 + len(burst) + 1)

    def test_one_slow_command_gets_no_other_refused(self) -> None:
        slow = self.follower.propose(Mill.grind(2.5))
        self.cluster.run(2.2)
        self.assertEqual(self.cluster.result(self.follower.propose(Mill.grind(0), timeout=1)), 2)
        self.assertEqual(self.cluster.result(slow), 1)


class ClientTests(FloodTestCase, ConnectionsTestCase):
    def setUp(self) -> None:
        self.begin()
        super().setUp()

    def make_site(self, node: zc.ConsensusNode) -> Any:
        return client_site(node, zc.Application(Mill), zc.ConsensusConfig(), self.clock)

    def client(self, *nodes: zc.ConsensusNode) -> ApplicationClient[Mill]:
        addresses = [f"client{each.node_id}:8000" for each in nodes]
        client = ApplicationClient(self.clock, Mill, addresses, discover=False, agent=self.make_agent())
        self.addCleanup(lambda: self.cluster.result(client.close()))
        return client

    def overloaded_client(self, accepted: int, refused: int) -> ApplicationClient[Mill]:
        """Return a client of which one command has run. The leader accepts some more attempts, and refuses the next."""
        client = self.client(self.leader)
        self.cluster.result(client.propose(Mill.grind(0)))
        errors = chain([None] * accepted, [Overloaded("proposals", 1)] * refused, repeat(None))
        self.patch(parts(self.leader).proposals, "check_limits", Mock(side_effect=errors))
        return client

    @pytest.mark.slow
    def test_commands_go_on_at_the_capacity_of_the_leader(self) -> None:
        self.flood(self.client(self.leader, *self.cluster.followers()), 10, [5])

    def test_refused_command_is_repeated_while_there_is_time_for_a_reply(self) -> None:
        self.assertEqual(self.cluster.result(self.overloaded_client(0, 5).propose(Mill.grind(1), timeout=10)), 2)

    def test_command_is_repeated_after_three_seconds_if_the_request_of_its_follower_is_lost(self) -> None:
        client = self.client(self.follower)
        self.cluster.result(client.propose(Mill.grind(0)))
        link = self.cluster.network.link(self.follower.peer_address, self.leader.peer_address)
        link.loss, call = 1, client.propose(Mill.grind(0), timeout=30)
        self.cluster.run(0.1)
        link.loss = 0
        self.cluster.run(2)
        self.assertNoResult(call)
        self.assertEqual(self.cluster.result(call, 1.2), 2)

    def keep_queue_long(self, seconds: int) -> None:
        """Let the leader's own program keep about 7 s of commands in its queue."""
        for _ in range(2 * seconds):
            _ = self.leader.propose(Mill.grind(1), timeout=10).addErrback(lambda _: None)
            self.cluster.run(0.5)

    @pytest.mark.slow
    def test_command_with_a_long_timeout_gets_through_a_flood_of_commands_with_shorter_ones(self) -> None:
        client = self.client(self.leader)
        self.cluster.result(client.propose(Mill.grind(0)))
        self.keep_queue_long(10)
        patient = [client.propose(Mill.grind(0), timeout=each) for each in (24, 60)]
        self.keep_queue_long(15)
        self.successResultOf(gatherResults(patient, consumeErrors=True))
        self.cluster.run(10)

    @pytest.mark.slow
    def test_command_that_waits_in_a_long_queue_has_time_for_another_member_if_the_leader_hangs(self) -> None:
        client = self.client(self.leader, *self.cluster.followers())
        self.cluster.result(client.propose(Mill.grind(0)))
        self.keep_queue_long(10)
        patient = client.propose(Mill.grind(0), timeout=30)
        self.keep_queue_long(2)
        self.frozen.add(self.leader.node_id)
        self.cluster.isolate(self.leader)
        self.cluster.run(20, step=0.05)
        self.successResultOf(patient)

    def test_no_attempt_starts_near_the_timeout_even_for_a_command_that_has_waited_for_its_slot(self) -> None:
        self.patch(_caller, "_CALLS", 1)
        client = self.overloaded_client(0, 2)
        for call in [client.propose(Mill.grind(1), timeout=2.8) for _ in range(2)]:
            self.cluster.error(call, Overloaded)
        self.assertEqual(self.propose(Mill.grind(0)), 2)

    def lose_first_reply(self, refused: int) -> Deferred[int]:
        call = self.overloaded_client(1, refused).propose(Mill.grind(0.2), timeout=10)
        self.cluster.run(0.1)
        self.cut()
        return call

    def test_outcome_stays_unknown_if_all_repetitions_of_a_lost_attempt_are_refused(self) -> None:
        self.cluster.error(self.lose_first_reply(100), OutcomeUnknown)

    @pytest.mark.slow
    def test_command_with_an_unknown_outcome_is_repeated_until_its_timeout(self) -> None:
        self.assertEqual(self.cluster.result(self.lose_first_reply(8)), 2)
