"""Proposals at a follower: in order, bounded, and each with an outcome of its own."""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable
from dataclasses import replace
from typing import Any, ClassVar

import attrs
from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure
from zope.interface import implementer

from zlayer_consensus.errors import (
    ClusterMismatch,
    DeadlineExceeded,
    DomainError,
    InvalidMessage,
    NodeRemoved,
    NodeStopped,
    NotLeader,
    OutcomeUnknown,
    Overloaded,
    PeerRefused,
    ResultUnavailable,
    SenderUnconfirmed,
    TargetMismatch,
)
from zlayer_consensus.network import (
    MAX_FORWARDED,
    MAX_OUTCOME_BYTES,
    Envelope,
    ForwardedOutcome,
    ForwardedProposal,
    IRaftService,
    OperateRequest,
    ProposeReply,
    ProposeRequest,
    RpcReply,
    RpcRequest,
    encode_forwarded_error,
)
from zlayer_consensus.node import ConsensusNode
from zlayer_consensus.node._forward_server import DuplicateFilter
from zlayer_consensus.raft import AppendRequest, HardState, RunId
from zlayer_consensus.storage import MemStateMachine

from ...kits.node_cluster import NodeCluster, NodeTestCase, envelope_from, parts


@implementer(IRaftService)
class Watched:
    """A node whose forwarded requests are counted, and held back if the test wants."""

    def __init__(self, cluster: NodeCluster, node: ConsensusNode) -> None:
        self.node = node
        self.sizes: list[int] = []
        self.bytes: list[int] = []
        self.now = self.peak = 0
        self.answer: Callable[[ProposeRequest], Deferred[RpcReply]] | None = None
        cluster.network.attach(node.address, self)
        self.node_id = node.node_id

    def admit(self, envelope: Envelope, kind: type[RpcRequest]) -> None:
        self.node.admit(envelope, kind)

    def disconnected(self, envelope: Envelope) -> None:
        """Do nothing."""

    def handle(self, envelope: Envelope, request: RpcRequest) -> Deferred[RpcReply]:
        if not isinstance(request, ProposeRequest):
            return self.node.handle(envelope, request)
        self.sizes.append(len(request.proposals))
        self.bytes.append(sum(len(each.payload) for each in request.proposals))
        self.now += 1
        self.peak = max(self.peak, self.now)

        def ended(result: Any) -> Any:
            self.now -= 1
            return result

        answer: Callable[[Any], Deferred[RpcReply]] = self.answer or (lambda each: self.node.handle(envelope, each))
        return answer(request).addBoth(ended)


def outcomes(cluster: NodeCluster, waiting: list[Deferred[Any]], seconds: float = 30.0) -> list[Any]:
    """Let time pass until all have ended; return results and errors."""
    found: list[Any] = [None] * len(waiting)
    left = Counter(waiting=len(waiting))

    def ended(result: Any, position: int) -> None:
        found[position] = result.value if isinstance(result, Failure) else result
        left["waiting"] -= 1

    for position, each in enumerate(waiting):
        _ = each.addBoth(ended, position)
    cluster.until(lambda: not left["waiting"], seconds)
    return found


class ForwardingTests(NodeTestCase):
    def watch(self) -> Watched:
        return Watched(self.cluster, self.lead)

    def hold(self, watched: Watched) -> Deferred[RpcReply]:
        """Let the next forwarded request get no answer before the test gives one."""
        held: Deferred[RpcReply] = Deferred()

        def once(_: ProposeRequest) -> Deferred[RpcReply]:
            watched.answer = None
            return held

        watched.answer = once
        return held

    def test_the_leader_holds_no_entries_back_from_a_follower_that_forwards(self) -> None:
        cluster, node = self.cluster, self.follower
        cluster.network.default.delay, cluster.step = (0.0001, 0.0001), 0.0001
        cluster.network.link(node.address, self.lead.address).delay = (0.0005, 0.0005)  # no majority needs it
        for number in range(30):
            index, _ = cluster.result(node.propose_with_index(["set", "x", number]))
            self.assertEqual(node.metrics().last.index, index)

    def test_thousands_at_once(self) -> None:
        """H-88, A-28: all are done, in order, in full batches of which one is under way at a time."""
        watched, node = self.watch(), self.follower
        waiting = [node.propose_with_index(["set", "x", n]) for n in range(3000)]
        results = outcomes(self.cluster, waiting)
        self.assertEqual([result for _, result in results], [None, *range(2999)])
        indexes = [index for index, _ in results]
        self.assertEqual(indexes, sorted(indexes))
        self.assertEqual(watched.peak, 1)
        self.assertEqual(sum(watched.sizes), 3000)
        self.assertLessEqual(max(watched.sizes), MAX_FORWARDED)
        self.assertLess(len(watched.sizes), 20)
        self.assertTrue(self.lead.is_leader)
        self.assertEqual(node.metrics().pending_proposals, 0)
        self.assertEqual(self.lead.metrics().pending_proposals, 0)

    def test_few_that_wait_travel_with_the_next(self) -> None:
        """Whoever gets a result often proposes again at once, and a batch costs more than a few proposals in it."""
        for waiting, sizes in ((3, [1, 4]), (40, [1, 41])):
            watched = self.watch()
            self.propose_behind_another(self.follower, waiting)
            self.assertEqual(watched.sizes, sizes)
            self.cluster.run(0.1)

    def appended(self) -> list[int]:
        """Return a list that receives the number of entries in each append from now on, as one follower gets them."""
        sizes: list[int] = []
        target = self.follower.address

        def tap(address: str, _: Envelope, request: RpcRequest) -> None:
            if isinstance(request, AppendRequest) and request.entries and address == target:
                sizes.append(len(request.entries))

        self.cluster.network.tap = tap
        return sizes

    def test_few_that_wait_at_the_leader(self) -> None:
        """The same holds for the leader's own."""
        sizes = self.appended()
        self.propose_behind_another(self.lead, 3)
        self.assertEqual(sizes, [1, 4])

    def test_callers_that_got_results_together_propose_together(self) -> None:
        """The first of them neither goes alone, nor waits any longer than for the last."""
        for node in (self.lead, self.follower):
            sizes = self.appended()
            outcomes(self.cluster, [node.propose(["set", "x", n]) for n in range(10)])
            waiting = []
            for n in range(10):
                waiting.append(node.propose(["set", "x", n]))
                self.cluster.clock.advance(0.00005)
            outcomes(self.cluster, waiting)
            self.assertEqual(sizes, [10, 10])
            self.cluster.run(0.1)

    def test_few_wait_only_a_moment_for_a_slow_batch(self) -> None:
        self.cluster.network.default.delay = (0.5, 0.5)
        core = parts(self.lead).core
        before = core.last.index
        waiting = []
        for seconds, appended in ((0, 1), (0, 1), (0.01, 3)):
            waiting.append(self.lead.propose(["set", "x", 1]))
            self.cluster.clock.advance(seconds)
            self.assertEqual(core.last.index, before + appended)
        _ = outcomes(self.cluster, waiting)

    def propose_behind_another(self, node: ConsensusNode, waiting: int) -> None:
        """Propose one command, which its caller lets another one follow, and some more while it is under way."""
        proposed: list[Deferred[Any]] = []

        def propose(_: object = None) -> None:
            proposed.append(node.propose(["set", "x", 1]))

        first = node.propose(["set", "x", 1]).addCallback(propose)
        self.cluster.clock.advance(0)
        for _ in range(waiting):
            propose()
        self.cluster.result(first)
        _ = outcomes(self.cluster, proposed)

    def test_propose_many_keeps_order(self) -> None:
        """H-88: a turn's proposals travel together."""
        watched = self.watch()
        results = self.cluster.result(self.follower.propose_many([["set", "x", n] for n in range(50)]))
        self.assertEqual(results, [None, *range(49)])
        self.assertEqual(watched.sizes, [50])

    def test_what_comes_later_stays_behind(self) -> None:
        """H-88: also across turns, while the network delays some messages more than others."""
        self.cluster.network.default.delay = (0.001, 0.2)
        node, waiting = self.follower, []
        for n in range(40):
            waiting.append(node.propose(["set", "x", n], timeout=60.0))
            self.cluster.clock.advance(0.004)
        self.assertEqual(outcomes(self.cluster, waiting, 60.0), [None, *range(39)])

    def test_each_has_its_own_outcome(self) -> None:
        """An error of one is not the others'."""
        many = self.follower.propose_many([["set", "x", 1], ["fail", "why"], ["set", "x", 2]])
        first, second, third = self.cluster.result(many)
        self.assertEqual((first, third), (None, 1))
        assert isinstance(second, DomainError)
        self.assertEqual((second.reason, second.details), ("why", {"key": 1}))

    def test_batches_are_bounded_in_bytes(self) -> None:
        watched, node = self.watch(), self.follower
        limit = node._node.config.max_payload_bytes
        text = "x" * (limit // 3 - 100)
        results = self.cluster.result(node.propose_many([["set", "x", text]] * 9))
        self.assertEqual(results, [None] + [text] * 8)
        self.assertEqual(watched.sizes, [3, 3, 3])
        self.assertLessEqual(max(watched.bytes), limit)

    def test_full_queue_refuses_at_once(self) -> None:
        """A-28: what waits for the leader counts like everything that waits."""
        _ = self.hold(self.watch())
        node = self.follower
        proposals = parts(node).proposals
        proposals._config = attrs.evolve(proposals._config, max_pending_proposals=300)
        waiting = [node.propose(["set", "x", n], timeout=1.0) for n in range(310)]
        for late in waiting[300:]:
            self.failureResultOf(late, Overloaded)
        found = Counter(type(each) for each in outcomes(self.cluster, waiting[:300]))
        self.assertEqual(found, {OutcomeUnknown: MAX_FORWARDED, DeadlineExceeded: 300 - MAX_FORWARDED})
        self.cluster.until(lambda: node.metrics().pending_proposals == 0)

    def test_deadlines_in_the_queue_and_on_the_way(self) -> None:
        """J-44: what was not sent is definite, what was sent is unknown; each at its own time."""
        held, node = self.hold(self.watch()), self.follower
        sent = node.propose(["set", "x", 1], timeout=20.0)
        short = node.propose(["set", "x", 1], timeout=0.5)
        self.cluster.run(0.1)
        queued = node.propose(["set", "x", 2], timeout=0.3)
        patient = node.propose(["set", "x", 3], timeout=20.0)
        self.cluster.error(queued, DeadlineExceeded, 0.4)
        self.cluster.error(short, OutcomeUnknown, 0.4)
        self.assertNoResult(patient)
        held.errback(Overloaded("a queue", 5))
        self.cluster.error(sent, Overloaded)
        self.assertIsNone(self.cluster.result(patient))
        self.assertEqual(node.metrics().pending_proposals, 0)
        self.cluster.settle()
        self.assertEqual(self.cluster.states(), [{"x": 3}] * 3)

    def test_leader_dies_with_a_batch(self) -> None:
        """J-42, J-44: what was sent is unknown, the rest goes to the next leader or is definitely refused."""
        node, dead = self.follower, self.lead
        waiting = [node.propose(["add", "n", 1], timeout=10.0) for _ in range(1000)]
        self.cluster.clock.pump([0.001] * 3)
        self.cluster.crash(dead.node_id)
        found = outcomes(self.cluster, waiting, 12.0)
        kinds = Counter(type(each) for each in found)
        self.assertLessEqual(set(kinds), {int, OutcomeUnknown, NotLeader})
        self.assertLessEqual(kinds[OutcomeUnknown], MAX_FORWARDED)
        self.cluster.leader()
        self.cluster.settle()
        done = node.machine.state.get("n", 0)
        self.assertGreaterEqual(done, kinds[int])
        self.assertLessEqual(done, kinds[int] + kinds[OutcomeUnknown])
        self.assertEqual(node.metrics().pending_proposals, 0)

    def test_next_leader_gets_what_waits(self) -> None:
        """A leader that never answers holds back nobody once there is another."""
        old, node = self.lead, self.follower
        held = self.hold(self.watch())
        stuck = node.propose(["set", "x", 1], timeout=60.0)
        self.cluster.run(0.1)
        queued = node.propose(["set", "x", 2], timeout=60.0)
        target = next(each for each in self.cluster.followers() if each is not node)
        self.cluster.result(old.transfer_leadership(target.node_id))
        self.assertIsNone(self.cluster.result(queued))
        self.assertNoResult(stuck)
        held.errback(InvalidMessage("it was held"))
        self.cluster.error(stuck, InvalidMessage)

    def test_batch_of_another_term_is_refused(self) -> None:
        """H-88: a request that was delayed until the same node leads again must not come after later ones."""
        envelope = envelope_from(self.follower, self.lead)
        proposals = (ForwardedProposal(b"\x01", 1, 0, 0, 1000, False),) * 2
        for term in (self.lead.metrics().term - 1, self.lead.metrics().term + 1):
            waiting = self.lead.handle(envelope, ProposeRequest(term, 1, 1, proposals))
            reply: Any = self.cluster.result(waiting)
            self.assertEqual([each.error for each in reply.outcomes], ["not_leader"] * 2)

    def test_delivered_twice(self) -> None:
        """J-42, J-43: a network that delivers every request twice, late, does nothing twice."""
        self.cluster.network.default.duplicate = 1.0
        self.cluster.network.default.delay = (0.001, 0.1)
        node = self.follower
        done = []
        for _ in range(60):
            found = outcomes(self.cluster, [node.propose(["add", "n", 1], timeout=5.0)])[0]
            if isinstance(found, int):
                done.append(found)
            else:
                self.assertIsInstance(found, OutcomeUnknown)
        self.assertGreater(len(done), 5)
        self.assertEqual(done, sorted(set(done)))
        self.cluster.settle()
        self.assertLessEqual(self.cluster.states()[0]["n"], 60)

    def test_replay_after_many_others(self) -> None:
        """J-42: a copy is recognized however late it comes, whatever members and others have sent since."""
        envelope, term = envelope_from(self.follower, self.lead), self.lead.metrics().term

        def send(envelope: Envelope, oldest: int, number: int, payload: bytes = b"\xff") -> str:
            request = ProposeRequest(term, oldest, number, (ForwardedProposal(payload, 1, 0, 0, 1000, False),))
            reply: Any = self.cluster.result(self.lead.handle(envelope, request))
            return str(reply.outcomes[0].error)

        command = self.lead._types.encode_request(["add", "n", 1])
        self.assertEqual("", send(envelope, 1, 1, command))
        for n in range(1030):
            stranger = replace(envelope, sender_id=100 + n, sender_incarnation=n.to_bytes(16, "big"))
            self.assertEqual("invalid_message", send(stranger, 1, 1, command))
            self.assertEqual("conversion", send(envelope, n + 2, n + 2))
        self.assertEqual("outcome_unknown", send(envelope, 1, 1, command))
        self.assertEqual("conversion", send(envelope, 2000, 2000))
        self.assertEqual("outcome_unknown", send(envelope, 1500, 1999, command))  # nobody waits for it any more
        self.assertEqual(1, self.lead.machine.state["n"])

    def test_what_is_remembered_is_bounded(self) -> None:
        """Also while one request waits for a day and the leader never gets it."""
        seen = DuplicateFilter(1, HardState())
        run_id = RunId(1, b"l" * 8)
        for number in range(2, 5000):
            seen.take(2, run_id, ProposeRequest(1, 1, number, ()))
            self.assertTrue(seen.known(2, run_id, ProposeRequest(1, 1, number, ())))
            self.assertLessEqual(len(seen._seen[2].above), 1024)
        self.assertTrue(seen.known(2, run_id, ProposeRequest(1, 1, 1, ())))
        self.assertFalse(seen.known(2, run_id, ProposeRequest(1, 1, 5000, ())))

    def test_leader_that_starts_again(self) -> None:
        """J-44: it says that it does not run, and may have taken another copy of the request when it did."""
        self.watch().answer = lambda _: fail(NodeStopped())
        self.cluster.error(self.follower.propose(["set", "a", 1]), OutcomeUnknown)

    def test_sender_that_is_removed_meanwhile(self) -> None:
        """J-42, J-44: it is told so, and another copy of the request may have come before it was removed."""
        node = self.follower
        self.watch().answer = lambda _: fail(NodeRemoved(node.node_id))
        self.cluster.error(node.propose(["set", "a", 1]), OutcomeUnknown)
        self.assertIsInstance(self.cluster.result(node.when_stopped()), NodeRemoved)

    def test_second_copy_after_a_restart(self) -> None:
        """J-42, J-44: whoever may have taken the first copy in before it started again does not call it undone."""
        old = self.lead
        term = old.metrics().term
        envelope = envelope_from(self.follower, old)
        self.cluster.crash(old.node_id)
        again = self.cluster.make(old.node_id)
        proposals = (ForwardedProposal(b"\x01", 1, 0, 0, 1000, False),)
        for asked, error in ((term, "outcome_unknown"), (term + 1, "not_leader")):
            reply: Any = self.cluster.result(again.handle(envelope, ProposeRequest(asked, 1, 1, proposals)))
            self.assertEqual([each.error for each in reply.outcomes], [error])

    def test_second_copy_has_an_unknown_outcome_after_the_leader_has_stepped_down(self) -> None:
        """J-42, J-44: ``not_leader`` would tell the sender that the command was not executed."""
        old = self.lead
        envelope = envelope_from(self.follower, old)
        proposal = ForwardedProposal(old._types.encode_request(["add", "n", 1]), 1, 0, 0, 1000, False)
        request = ProposeRequest(old.metrics().term, 1, 1, (proposal,))
        self.cluster.result(old.handle(envelope, request))
        self.assertEqual(old.machine.state, {"n": 1})
        self.cluster.result(old.transfer_leadership())
        reply: Any = self.cluster.result(old.handle(envelope, request))
        self.assertEqual([each.error for each in reply.outcomes], ["outcome_unknown"])

    def test_follower_stops(self) -> None:
        """J-45: what was sent is unknown, what waited did not happen; all end."""
        node = self.follower
        self.cluster.network.cut(node.address, self.lead.address)
        waiting = [node.propose(["add", "n", 1], timeout=8.0) for _ in range(2000)]
        self.cluster.clock.advance(0)
        stopping = node.shutdown()
        found = outcomes(self.cluster, waiting, 10.0)
        self.cluster.result(stopping)
        kinds = [type(each) for each in found]
        sent = 4 * MAX_FORWARDED  # a batch in each shortest election timeout
        self.assertEqual(Counter(kinds[:sent]), {OutcomeUnknown: sent})
        self.assertEqual(Counter(kinds[sent:]), {NodeStopped: 2000 - sent})

    def test_leader_stops(self) -> None:
        """J-44: each ends, and the node that forwarded goes on."""
        node = self.follower
        waiting = [node.propose(["add", "n", 1], timeout=8.0) for _ in range(1000)]
        self.cluster.clock.advance(0)
        self.cluster.result(self.lead.shutdown())
        del self.cluster.nodes[self.lead.node_id]
        found = Counter(type(each) for each in outcomes(self.cluster, waiting, 10.0))
        self.assertEqual(found.total(), 1000)
        self.cluster.leader()
        self.cluster.settle()
        self.assertGreaterEqual(node.machine.state.get("n", 0), found[int])
        self.assertLessEqual(node.machine.state.get("n", 0), found[int] + found[OutcomeUnknown])

    def test_a_refusal_is_definite_only_if_no_copy_of_the_request_can_succeed(self) -> None:
        """J-44: who answers at an address, and whom that node trusts, can change between two copies."""
        watched, node = self.watch(), self.follower
        for error, told in (
            (InvalidMessage("no"), InvalidMessage),
            (TargetMismatch(1, 2), OutcomeUnknown),
            (ClusterMismatch("ours", "theirs"), OutcomeUnknown),
            (PeerRefused("it may be a copy"), OutcomeUnknown),
            (SenderUnconfirmed(2, "it does not answer"), OutcomeUnknown),
        ):
            self.hold(watched).errback(error)
            self.cluster.error(node.propose(["set", "x", 1]), told)

    def test_wrong_reply_is_an_unknown_outcome(self) -> None:
        held = self.hold(self.watch())
        waiting = [self.follower.propose(["set", "x", n]) for n in range(2)]
        held.callback(ProposeReply((ForwardedOutcome("", b"\xf6", 9),)))
        self.assertEqual({type(each) for each in outcomes(self.cluster, waiting)}, {OutcomeUnknown})

    def test_strange_conversion_concerns_one_proposal(self) -> None:
        """An exception that nobody foresaw refuses one of them, and stops no node."""
        types = self.lead._types
        decode = types.decode_request

        def strange(payload: bytes) -> Any:
            command = decode(payload)
            if command == ["set", "x", "bad"]:
                raise RuntimeError("strange")
            return command

        self.patch(types, "decode_request", strange)
        first, second, third = self.cluster.result(
            self.follower.propose_many([["set", "x", 1], ["set", "x", "bad"], ["set", "x", 2]])
        )
        self.assertEqual((first, third), (None, 1))
        assert isinstance(second, InvalidMessage)
        self.assertIn("strange", second.detail)
        self.assertTrue(self.lead.is_leader)

    def test_results_that_exceed_a_reply(self) -> None:
        """A-28: what does not fit is said to be done, with what did fit beside it."""
        size = MAX_OUTCOME_BYTES // 3

        def big(state: dict[str, Any], command: Any) -> str:
            state["n"] = state.get("n", 0) + 1
            return "x" * size

        cluster = NodeCluster(self)
        cluster.make_machine = lambda: MemStateMachine({}, big)
        cluster.begin(1, 2, 3)
        found = cluster.result(cluster.followers()[0].propose_many([1, 2, 3, 4]))
        self.assertEqual([type(each) for each in found], [str, str, ResultUnavailable, ResultUnavailable])
        cluster.settle()
        self.assertEqual(cluster.states(), [{"n": 4}] * 3)

    def test_forwarded_operations_are_bounded(self) -> None:
        """A-28: a leader carries out 64 at a time for others."""
        envelope = envelope_from(self.follower, self.lead)
        forever: list[Deferred[Any]] = []

        async def stuck(*_: object) -> Any:
            forever.append(Deferred())
            return await forever[-1]

        self.patch(parts(self.lead).admin, "execute", stuck)
        term = self.follower.metrics().term
        requests = [OperateRequest(term, 0, n, "remove_learner", b"\xa1gnode_id\x09", 1000) for n in range(66)]
        waiting: list[Deferred[Any]] = [self.lead.handle(envelope, each) for each in requests[:65]]
        self.failureResultOf(waiting[-1], Overloaded)
        for each in forever:
            each.callback(None)
        for each in waiting[:-1]:
            self.assertEqual(self.successResultOf(each).error, "")
        again: Deferred[Any] = self.lead.handle(envelope, requests[65])
        forever[-1].callback(None)
        self.assertEqual(self.successResultOf(again).error, "")


class PipelineTests(NodeTestCase):
    """With the ``wan`` profile, several batches are in flight."""

    settings: ClassVar[dict[str, Any]] = {"profile": "wan", "election_timeout_min_ms": 400}

    def setUp(self) -> None:
        super().setUp()
        self.cluster.settle()
        self.cluster.network.default.delay = (0.04, 0.04)
        self.node = self.follower
        self.watched = Watched(self.cluster, self.lead)

    def propose(self, count: int, first: int = 0) -> list[Deferred[Any]]:
        """Propose 100 commands a second."""
        waiting = []
        for number in range(first, first + count):
            waiting.append(self.node.propose(["set", "x", number]))
            self.cluster.clock.pump([0.005] * 2)
        return waiting

    def send(self, number: int, oldest: int = 1, padding: int = 0, **envelope: Any) -> Deferred[Any]:
        """Give the leader a batch that sets ``x`` to its number."""
        payload = self.lead._types.encode_request(["set", "x", [number, "p" * padding]])
        request = ProposeRequest(
            self.lead.metrics().term, oldest, number, (ForwardedProposal(payload, 1, 0, 0, 9000, False),)
        )
        return parts(self.lead).requests._forwarded.propose(
            replace(envelope_from(self.node, self.lead), **envelope), request
        )

    def errors(self, *replies: Deferred[Any]) -> list[str]:
        return [each.outcomes[0].error for each in outcomes(self.cluster, list(replies), 0.5)]

    def test_each_write_takes_two_round_trips(self) -> None:
        clock, took = self.cluster.clock, list[float]()
        for _ in range(60):
            _ = self.node.propose(["set", "x", 1]).addCallback(
                lambda _, at: took.append(clock.seconds() - at), clock.seconds()
            )
            clock.pump([0.002] * 5)
        self.cluster.run(0.2, step=0.002)
        self.assertEqual(len(took), 60)
        self.assertLess(max(took), 0.2)

    def test_batches_that_overtake_each_other_are_all_applied_in_order(self) -> None:
        self.cluster.network.default.delay = (0.001, 0.15)
        self.assertEqual(outcomes(self.cluster, self.propose(100)), [None, *range(99)])
        self.assertGreater(self.watched.peak, 4)

    def test_limits_of_a_silent_leader(self) -> None:
        self.watched.answer = lambda _: Deferred()
        waiting = self.propose(120)
        self.assertEqual(self.watched.peak, 32)
        _ = outcomes(self.cluster, waiting)

    def test_no_batch_follows_a_large_one(self) -> None:
        large = self.node.propose(["set", "y", "v" * 100_000])
        self.cluster.clock.advance(0)
        _ = outcomes(self.cluster, [large, *self.propose(5)])
        self.assertEqual((self.watched.sizes, self.watched.peak), ([1, 5], 1))

    def test_transfer_of_leadership_fails_no_write(self) -> None:
        """All batches in flight are refused, and go to the next leader in their order."""
        target = next(each for each in self.cluster.followers() if each is not self.node)
        waiting = self.propose(30)
        transfer = self.lead.transfer_leadership(target.node_id)
        waiting += self.propose(60, first=30)
        self.cluster.result(transfer)
        self.assertEqual(outcomes(self.cluster, waiting), [None, *range(89)])

    def test_refused_batch_is_not_sent_after_a_later_one(self) -> None:
        """Whichever of the two replies comes first."""
        not_leader = ForwardedOutcome(*encode_forwarded_error(NotLeader()), 0)
        for delay in (0.0, 0.3):
            refusal: Deferred[RpcReply] = Deferred()

            def refuse_once(_: ProposeRequest, refusal: Deferred[RpcReply] = refusal) -> Deferred[RpcReply]:
                self.watched.answer = None
                return refusal

            self.watched.answer = refuse_once
            self.patch(parts(self.lead).requests._forwarded, "_must_wait", lambda *_: False)
            self.cluster.run(0.3)
            waiting = self.propose(1)
            self.cluster.run(0.02)
            waiting += self.propose(2, first=1)
            self.cluster.clock.callLater(delay, refusal.callback, ProposeReply((not_leader,)))
            self.assertIsInstance(outcomes(self.cluster, waiting)[0], NotLeader)
            self.assertEqual(self.lead.machine.state["x"], 2)

    def test_early_batch_waits_for_a_limited_time(self) -> None:
        second = self.send(2)
        self.cluster.run(self.lead._node.config.control_timeout - 0.1)
        self.assertNotIn("x", self.lead.machine.state)
        self.assertEqual(self.errors(second), [""])
        self.assertEqual(self.errors(self.send(1)), ["outcome_unknown"])

    def test_copy_of_a_waiting_batch(self) -> None:
        self.assertEqual(self.errors(self.send(2), self.send(2), self.send(1)), ["", "outcome_unknown", ""])

    def test_number_of_waiting_batches_is_limited(self) -> None:
        self.assertEqual(self.errors(*map(self.send, range(2, 34))), [""] * 32)

    def test_size_of_waiting_batches_is_limited(self) -> None:
        self.assertEqual(self.errors(*(self.send(number, padding=600_000) for number in (2, 3, 4))), [""] * 3)

    def test_waiting_batch_of_a_sender_that_restarts(self) -> None:
        """It must not make the leader forget what the new run has sent."""
        old, run_id = self.send(2), RunId(99, b"n" * 8)
        self.assertEqual(self.errors(self.send(1, sender_run_id=run_id)), [""])
        self.cluster.error(old, OutcomeUnknown)
        self.assertEqual(self.errors(self.send(1, sender_run_id=run_id)), ["outcome_unknown"])

    def test_leader_stops_with_a_waiting_batch(self) -> None:
        waiting = self.send(2)
        self.lead._node.lifecycle.abort()
        self.cluster.error(waiting, NodeStopped, 0.1)

    def test_next_leader_does_not_wait_for_a_batch_to_the_last(self) -> None:
        self.watched.answer = lambda _: Deferred()
        [stuck] = self.propose(1)
        target = next(each for each in self.cluster.followers() if each is not self.node)
        self.cluster.result(self.lead.transfer_leadership(target.node_id))
        self.cluster.run(0.2)
        self.cluster.result(self.node.propose(["set", "x", 1]), 0.25)
        self.cluster.error(stuck, OutcomeUnknown)
