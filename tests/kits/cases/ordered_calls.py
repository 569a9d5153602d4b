"""The calls that a node makes with the default options take effect in their order, each once or not at all."""

from __future__ import annotations

from collections.abc import Iterable
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred, fail

import zlayer_consensus as zc
from tests.kits.simulated_nodes.applications import ApplicationTestCase
from tests.kits.simulated_nodes.node_cluster import envelope_from, parts, propose_all
from zlayer_consensus.errors import DeadlineExceeded, PeerUnreachable, SessionExpired
from zlayer_consensus.network import MAX_FORWARDED, ForwardedProposal, ProposeRequest
from zlayer_consensus.node._members._peers import Peers
from zlayer_consensus.node._writes import _ordered_calls


class OrderTestCase(ApplicationTestCase):
    application: Any
    calls: Any
    """Makes the commands ``note`` and ``new_id``, and the query ``notes``. A note returns how many there are."""

    def begin(self, **settings: Any) -> None:
        self.leader = self.start(self.application, 1, 2, 3, **settings)
        self.follower, self.other = self.cluster.followers()
        self.propose(self.calls.new_id(), self.follower)  # registers the session

    def call(self, numbers: Iterable[int], timeout: float = 60) -> Deferred[list[Any]]:
        return propose_all(self.follower, map(self.calls.note, numbers), timeout=timeout)

    def link(self, source: zc.ConsensusNode, target: zc.ConsensusNode) -> Any:
        return self.cluster.network.link(self.cluster.address(source.node_id), self.cluster.address(target.node_id))

    def assert_notes(self, numbers: Iterable[int]) -> None:
        expected = list(numbers)
        for node in self.cluster.nodes.values():
            self.assertEqual(self.query(self.calls.notes(), node), expected)


class OrderCases(OrderTestCase):
    def setUp(self) -> None:
        self.begin()

    @pytest.mark.slow
    def test_calls_keep_their_order_although_messages_are_lost_duplicated_and_reordered(self) -> None:
        link = self.link(self.follower, self.leader)
        link.loss = link.reply_loss = link.duplicate = link.straggle = 0.15
        link.straggle_delay = 8
        bursts = []
        for first in range(0, 600, 20):
            bursts.append(self.call(range(first, first + 20), timeout=600))
            self.cluster.run(0.05)
        results = [each for burst in bursts for each in self.cluster.result(burst, 600)]
        self.assertEqual(results, list(range(1, 601)))
        self.assertGreater(self.cluster.network.disturbed, 5, "the network should have disturbed some messages")
        self.cluster.network.restore()
        self.assert_notes(range(600))

    @pytest.mark.slow
    def test_lost_registration_is_repeated_soon_although_connections_were_reset_before(self) -> None:
        call, resets = Peers.call, iter(range(5))

        def reset(peers: Peers, peer: int, request: Any, *arguments: Any, **options: Any) -> Deferred[Any]:
            if isinstance(request, ProposeRequest) and (number := next(resets, None)) is not None:
                return fail(PeerUnreachable("the leader", "reset", sent=True)) if number < 4 else Deferred()
            return call(peers, peer, request, *arguments, **options)

        self.patch(Peers, "call", reset)
        self.assertEqual(self.cluster.result(self.other.propose(self.calls.note(1), timeout=10), 20), 1)

    @pytest.mark.slow
    def test_lost_registration_is_repeated_sooner_with_a_short_proposal_timeout(self) -> None:
        self.begin(proposal_timeout=0.5)
        link = self.link(self.other, self.leader)
        link.clogged = True
        first = self.other.propose(self.calls.note(1))
        self.cluster.run(0.05)
        link.clogged = False  # what it holds stays there
        self.cluster.error(first, zc.TemporaryError)
        self.assertEqual(self.cluster.result(self.other.propose(self.calls.note(2), timeout=2)), 1)

    @pytest.mark.slow
    def test_registration_that_takes_longer_than_proposal_timeout_succeeds_for_a_patient_call(self) -> None:
        self.begin(proposal_timeout=0.1)
        self.cluster.network.default.delay = (0.04, 0.04)
        self.assertEqual(self.cluster.result(self.other.propose(self.calls.note(1), timeout=5)), 1)

    def test_call_waits_for_an_earlier_one_whose_message_is_lost(self) -> None:
        link = self.link(self.follower, self.leader)
        link.loss = 1
        first = self.call([1])
        self.cluster.run(0.05)
        link.loss = 0
        second = self.call([2])
        self.assertEqual(self.cluster.result(first) + self.cluster.result(second), [1, 2])
        self.assert_notes([1, 2])

    @pytest.mark.slow
    def test_call_that_is_too_early_is_refused_with_the_code_that_its_sender_repeats(self) -> None:
        payload, session = self.leader._types.encode_request(self.calls.note(1)), parts(self.follower).calls._session
        early = ForwardedProposal(
            payload, kind=1, session=session, sequence=9, timeout_ms=1000, frees=False, previous=8
        )
        request = ProposeRequest(self.leader.metrics().term, oldest=99, number=99, proposals=(early,))
        reply: Any = self.leader.raft_service.handle(envelope_from(self.follower, self.leader), request)
        self.assertEqual(self.cluster.result(reply).outcomes[0].error, "out_of_order")

    @pytest.mark.slow
    def test_call_that_is_too_early_until_its_timeout_is_not_reported_as_overtaken(self) -> None:
        self.patch(parts(self.leader)._dispatcher, "_in_order", lambda batch: ([], batch))
        self.assertIsInstance(self.cluster.result(self.call([1], timeout=0.7))[0], DeadlineExceeded)

    def test_call_that_has_timed_out_holds_up_no_later_one_and_never_takes_effect_after_it(self) -> None:
        link = self.link(self.follower, self.leader)
        link.clogged = True
        first = self.call([1], timeout=0.2)
        self.cluster.run(0.05)
        link.clogged = False  # what it holds stays there
        second = self.call([2])
        self.assertIsInstance(self.cluster.result(first)[0], zc.OutcomeUnknown)
        self.assertEqual(self.cluster.result(second), [1])
        self.cluster.network.unclog(*(self.cluster.address(each.node_id) for each in (self.follower, self.leader)))
        self.cluster.run(5)
        self.assert_notes([2])

    @pytest.mark.slow
    def test_error_of_a_call_that_times_out_in_its_first_attempt_names_no_repetition(self) -> None:
        self.link(self.follower, self.leader).clogged = True
        [error] = self.cluster.result(self.call([1], timeout=0.2))
        self.assertEqual(error.reason, "no result within 0.2 s")

    @pytest.mark.slow
    def test_callback_may_cancel_the_next_call_and_stop_the_node(self) -> None:
        first, second, third = (self.follower.propose(self.calls.note(number)) for number in (1, 2, 3))
        _ = first.addCallback(lambda _: second.cancel()).addCallback(lambda _: self.follower.shutdown())
        self.cluster.result(first)
        self.failureResultOf(second, CancelledError)
        self.assertEqual(self.cluster.result(third), 3)

    def test_call_too_far_above_the_oldest_open_one_waits_at_its_caller(self) -> None:
        self.patch(_ordered_calls, "ORDERED_WINDOW", 50)
        self.link(self.follower, self.leader).reply_loss = 1
        calls = self.call(range(200))
        self.cluster.run(2)
        self.assertEqual(self.query(self.calls.notes()), list(range(50)))
        self.cluster.network.restore()
        self.assertEqual(self.cluster.result(calls), list(range(1, 201)))


class SessionCases(OrderTestCase):
    @pytest.mark.slow
    def test_calls_that_an_expired_session_has_refused_keep_their_order_in_a_new_one(self) -> None:
        self.begin(max_sessions=1)
        self.cluster.result(self.leader.register_session())  # which displaces the follower's
        self.assertEqual(
            self.cluster.result(self.call(range(3 * MAX_FORWARDED))), list(range(1, 3 * MAX_FORWARDED + 1))
        )

    def test_other_caller_cannot_use_up_the_numbers_of_a_session_of_a_node(self) -> None:
        self.begin()
        self.cluster.settle()
        session = parts(self.follower).calls._session
        for node in (self.leader, self.other):
            self.cluster.error(node.propose(self.calls.note(9), session=session, sequence=1000), SessionExpired)
        self.assertEqual(self.cluster.result(self.call([1])), [1])

    @pytest.mark.slow
    def test_callback_may_cancel_a_call_that_waits_for_a_session_while_the_node_stops(self) -> None:
        self.begin()
        self.cluster.isolate(self.other)
        self.cluster.until(lambda: self.other.metrics().leader_id is None)
        first, second, third = (self.other.propose(self.calls.note(number)) for number in (1, 2, 3))
        calls = parts(self.other).calls
        _ = first.addErrback(lambda _: second.cancel())
        self.cluster.result(self.other.shutdown())
        self.failureResultOf(second, CancelledError)
        self.failureResultOf(third, zc.NodeStopped)
        self.assertEqual(calls.count, 0)
