"""What a follower makes of the outcomes of several attempts of a call. Each test decides the fate of each request."""

from __future__ import annotations

from typing import Any, ClassVar, NamedTuple

from msgspec.structs import replace
from twisted.internet.defer import Deferred

from tests.kits.simulated_nodes.node_cluster import NodeTestCase, envelope_from, parts
from tests.node._helpers import ForwardSpy
from zlayer_consensus.errors import (
    CommandRefused,
    ConsensusError,
    NodeStopped,
    NotLeader,
    OutcomeUnknown,
    OutOfOrder,
    Overloaded,
)
from zlayer_consensus.network import ForwardedOutcome, ProposeReply, ProposeRequest, RpcReply, encode_forwarded_error
from zlayer_consensus.testing._node_internals import NodeInternals


class Held(NamedTuple):
    """A request that the leader has not seen yet."""

    request: ProposeRequest
    reply: Deferred[RpcReply]


class HeldRequestsTestCase(NodeTestCase):
    settings: ClassVar = {"max_sessions": 1}

    def setUp(self) -> None:
        super().setUp()
        self.node, self.other = self.cluster.followers()
        self.cluster.result(self.node.propose(["set", "text", ""]))  # registers the session
        self.held: list[Held] = []
        self.spy = ForwardSpy(self.cluster, self.leader)
        self.spy.respond = self.hold

    def hold(self, request: ProposeRequest) -> Deferred[RpcReply]:
        self.held.append(Held(request, Deferred()))
        return self.held[-1].reply

    def stop_holding(self) -> None:
        self.spy.respond = None

    def append(self, letter: str, timeout: float = 20) -> Deferred[Any]:
        """Make a call that appends a letter to the text, and returns the text."""
        return self.node.propose(["add", "text", letter], timeout=timeout)

    def text(self) -> Any:
        return self.cluster.result(self.leader.read_state(lambda state: state["text"]))

    def next_request(self) -> Held:
        self.cluster.until(lambda: bool(self.held))
        return self.held.pop(0)

    def execute(self, request: ProposeRequest) -> Any:
        """Let the leader execute a request; return its reply, which the follower does not get."""
        return self.cluster.result(self.leader.raft_service.handle(envelope_from(self.node, self.leader), request))

    def answer(self, held: Held, reply: RpcReply) -> None:
        held.reply.callback(reply)
        self.cluster.run(0.02)

    def refuse(self, held: Held, error: ConsensusError) -> None:
        outcome = ForwardedOutcome(*encode_forwarded_error(error), 0)
        self.answer(held, ProposeReply((outcome,) * len(held.request.proposals), held.request.term, 0))

    def lose(self, held: Held) -> None:
        self.refuse(held, OutcomeUnknown("the connection was reset"))

    def execute_and_lose_the_reply(self) -> None:
        held = self.next_request()
        self.execute(held.request)
        self.lose(held)

    def overtake(self, held: Held) -> None:
        """Execute a call whose predecessor was not applied, as a leader does that has seen and refused that one."""
        [proposal] = held.request.proposals
        request = replace(held.request, proposals=(proposal._replace(previous=0),))
        self.answer(held, self.execute(request))

    def expire_the_session(self) -> None:
        self.cluster.result(self.leader.register_session())  # which displaces the follower's


class UnknownAttemptTests(HeldRequestsTestCase):
    def test_refusal_of_a_repetition_by_the_check_is_no_definite_failure(self) -> None:
        """A new leader may check the repetition before it has applied the first attempt."""
        call = self.append("a")
        self.execute_and_lose_the_reply()
        self.refuse(self.next_request(), CommandRefused("closed", "no more letters"))
        self.cluster.error(call, OutcomeUnknown)

    def test_overloaded_leader_is_asked_again_for_the_result(self) -> None:
        call = self.append("a")
        self.execute_and_lose_the_reply()
        self.refuse(self.next_request(), Overloaded("proposals", 1))
        self.stop_holding()
        self.assertEqual(self.cluster.result(call), "a")

    def test_overtaken_call_fails_definitely(self) -> None:
        first = self.append("a")
        lost = self.next_request()
        second = self.append("b")
        self.overtake(self.next_request())
        self.stop_holding()
        self.lose(lost)
        self.cluster.error(first, OutOfOrder)
        self.assertEqual((self.cluster.result(second), self.text()), ("b", "b"))

    def test_repetition_does_not_overtake_the_repetition_of_an_earlier_call(self) -> None:
        calls = [self.append(letter) for letter in "ab"]
        self.lose(self.next_request())
        repeated = self.next_request()
        self.execute(replace(repeated.request, proposals=repeated.request.proposals[1:]))
        self.stop_holding()
        self.lose(repeated)
        self.assertEqual([self.cluster.result(call) for call in calls], ["a", "ab"])


class UnansweredAttemptTests(HeldRequestsTestCase):
    def test_refusal_of_a_repetition_does_not_end_the_wait_for_the_first_attempt(self) -> None:
        call = self.append("a")
        first = self.next_request()
        self.refuse(self.next_request(), Overloaded("proposals", 1))
        self.answer(first, self.execute(first.request))
        self.assertEqual(self.cluster.result(call), "a")

    def test_refusal_of_a_repetition_does_not_discard_a_result_that_waits_for_its_entry(self) -> None:
        call = self.append("a")
        first = self.next_request()
        repeated = self.next_request()
        resume = parts(self.node).pauses.pause()  # as while it encodes its state
        self.answer(first, self.execute(first.request))
        self.assertNoResult(call)
        self.refuse(repeated, Overloaded("proposals", 1))
        resume()
        self.assertEqual(self.cluster.result(call), "a")

    def test_call_is_not_repeated_in_a_new_session(self) -> None:
        call = self.append("a")
        self.execute(self.next_request().request)
        self.expire_the_session()
        self.stop_holding()
        self.cluster.error(call, OutcomeUnknown)
        self.assertEqual(self.text(), "a")

    def test_call_is_repeated_as_soon_as_there_is_a_new_leader(self) -> None:
        call = self.append("a")
        self.next_request()
        self.cluster.result(self.leader.transfer_leadership(self.other.node_id))
        self.assertEqual(self.cluster.result(call, 0.5), "a")


class NewSessionTests(HeldRequestsTestCase):
    def test_calls_keep_their_order_although_their_refusals_arrive_in_another_one(self) -> None:
        self.expire_the_session()
        calls = [self.append("a")]
        first = self.next_request()
        calls.append(self.append("b"))
        second = self.next_request()
        first_reply = self.execute(first.request)
        second_reply = self.execute(second.request)

        self.stop_holding()
        self.answer(second, second_reply)
        calls.append(self.append("c"))
        self.cluster.run(0.1)
        self.answer(first, first_reply)
        self.assertEqual([self.cluster.result(call) for call in calls], ["a", "ab", "abc"])

    def test_overtaken_call_does_not_take_effect(self) -> None:
        first = self.append("a")
        refused = self.next_request()
        second = self.append("b")
        self.overtake(self.next_request())
        self.expire_the_session()
        self.stop_holding()
        self.refuse(refused, NotLeader())
        self.cluster.error(first, NotLeader)
        self.assertEqual((self.cluster.result(second), self.text()), ("b", "b"))

    def test_call_fails_if_its_node_stops_between_two_registrations(self) -> None:
        call = self.other.propose(["add", "text", "a"])
        self.refuse(self.next_request(), Overloaded("proposals", 1))
        NodeInternals(self.other).abort()
        self.cluster.error(call, NodeStopped, 0.1)
