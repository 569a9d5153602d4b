"""The calls that a node makes with the default options take effect in their order, each once or not at all."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, fail

import zlayer_consensus as zc
from tests.kits.simulated_nodes.classes import ClassTestCase
from tests.kits.simulated_nodes.node_cluster import envelope_from, parts, propose_all
from zlayer_consensus.errors import DeadlineExceeded, PeerUnreachable, SessionExpired
from zlayer_consensus.network import MAX_FORWARDED, ForwardedProposal, ProposeRequest
from zlayer_consensus.node import CommandApplied
from zlayer_consensus.node._members._peers import Peers
from zlayer_consensus.node._writes import _ordered_calls
from zlayer_consensus.sqlite import ReplicatedDatabase


class Notes(zc.Replicated):
    def _append(self, number: int) -> int:
        raise NotImplementedError

    @zc.command
    def note(self, number: int) -> int:
        length = self._append(number)
        if number == -1:
            raise zc.DomainError("refused")
        if number == -2:
            raise KeyError("a bug")
        return length

    @zc.command
    def large(self, size: int) -> bytes:
        return bytes([self._append(size) % 256]) * size

    @zc.command
    def new_id(self) -> int:
        return self.context.index


@dataclass
class InFields(Notes):
    numbers: list[int] = field(default_factory=list)
    cells: dict[str, int] = field(default_factory=dict)

    def _append(self, number: int) -> int:
        self.numbers.append(number)
        return len(self.numbers)

    @zc.command
    def put(self, key: str, value: int | None) -> None:
        if value is None:
            del self.cells[key]
        else:
            self.cells[key] = value

    @zc.query
    def notes(self) -> list[int]:
        return list(self.numbers)

    @zc.query
    def items(self) -> list[tuple[str, int]]:
        return list(self.cells.items())


class InDatabase(Notes, ReplicatedDatabase):
    migrations = {1: "CREATE TABLE notes (position INTEGER PRIMARY KEY, number INT)"}

    def _append(self, number: int) -> int:
        return int(self.db.execute("INSERT INTO notes (number) VALUES (?) RETURNING position", [number]).fetchone()[0])

    @zc.query
    def notes(self) -> list[int]:
        return [number for (number,) in self.db.execute("SELECT number FROM notes ORDER BY position")]


class OrderTestCase(ClassTestCase):
    kind: Any = InFields

    def begin(self, **settings: Any) -> None:
        self.leader = self.start(self.kind, 1, 2, 3, **settings)
        self.follower, self.other = self.cluster.followers()
        self.propose(Notes.new_id(), self.follower)  # registers the session

    def call(self, numbers: Iterable[int], timeout: float = 60) -> Deferred[list[Any]]:
        return propose_all(self.follower, map(Notes.note, numbers), timeout=timeout)

    def link(self, source: zc.ConsensusNode, target: zc.ConsensusNode) -> Any:
        return self.cluster.network.link(self.cluster.address(source.node_id), self.cluster.address(target.node_id))

    def assert_notes(self, numbers: Iterable[int]) -> None:
        expected = list(numbers)
        for node in self.cluster.nodes.values():
            self.assertEqual(self.query(self.kind.notes(), node), expected)

    def entries_for(self, make_calls: Callable[[], Deferred[Any]]) -> int:
        before = self.leader.metrics().last.index
        self.cluster.result(make_calls())
        return self.leader.metrics().last.index - before


class OrderTests(OrderTestCase):
    def setUp(self) -> None:
        self.begin()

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

    def test_lost_registration_is_repeated_soon_although_connections_were_reset_before(self) -> None:
        call, resets = Peers.call, iter(range(5))

        def reset(peers: Peers, peer: int, request: Any, *arguments: Any, **options: Any) -> Deferred[Any]:
            if isinstance(request, ProposeRequest) and (number := next(resets, None)) is not None:
                return fail(PeerUnreachable("the leader", "reset", sent=True)) if number < 4 else Deferred()
            return call(peers, peer, request, *arguments, **options)

        self.patch(Peers, "call", reset)
        self.assertEqual(self.cluster.result(self.other.propose(Notes.note(1), timeout=10), 20), 1)

    def test_lost_registration_is_repeated_sooner_with_a_short_proposal_timeout(self) -> None:
        self.begin(proposal_timeout=0.5)
        link = self.link(self.other, self.leader)
        link.clogged = True
        first = self.other.propose(Notes.note(1))
        self.cluster.run(0.05)
        link.clogged = False  # what it holds stays there
        self.cluster.error(first, zc.TemporaryError)
        self.assertEqual(self.cluster.result(self.other.propose(Notes.note(2), timeout=2)), 1)

    def test_registration_that_takes_longer_than_proposal_timeout_succeeds_for_a_patient_call(self) -> None:
        self.begin(proposal_timeout=0.1)
        self.cluster.network.default.delay = (0.04, 0.04)
        self.assertEqual(self.cluster.result(self.other.propose(Notes.note(1), timeout=5)), 1)

    def test_call_waits_for_an_earlier_one_whose_message_is_lost(self) -> None:
        link = self.link(self.follower, self.leader)
        link.loss = 1
        first = self.call([1])
        self.cluster.run(0.05)
        link.loss = 0
        second = self.call([2])
        self.assertEqual(self.cluster.result(first) + self.cluster.result(second), [1, 2])
        self.assert_notes([1, 2])

    def test_call_that_is_too_early_is_refused_with_the_code_that_its_sender_repeats(self) -> None:
        payload, session = self.leader._types.encode_request(Notes.note(1)), parts(self.follower).calls._session
        early = ForwardedProposal(
            payload, kind=1, session=session, sequence=9, timeout_ms=1000, frees=False, previous=8
        )
        request = ProposeRequest(self.leader.metrics().term, oldest=99, number=99, proposals=(early,))
        reply: Any = self.leader.raft_service.handle(envelope_from(self.follower, self.leader), request)
        self.assertEqual(self.cluster.result(reply).outcomes[0].error, "out_of_order")

    def test_call_that_is_too_early_until_its_timeout_is_not_reported_as_overtaken(self) -> None:
        self.patch(parts(self.leader).proposals, "_in_order", lambda batch: ([], batch))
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

    def test_error_of_a_call_that_times_out_in_its_first_attempt_names_no_repetition(self) -> None:
        self.link(self.follower, self.leader).clogged = True
        [error] = self.cluster.result(self.call([1], timeout=0.2))
        self.assertEqual(error.reason, "no result within 0.2 s")

    def test_refusal_bug_and_cancellation_each_end_only_their_own_call(self) -> None:
        before = self.call([1, -1, 2, -2])
        cancelled, after = self.follower.propose(Notes.note(8)), self.call([3])
        cancelled.cancel()
        self.failureResultOf(cancelled, CancelledError)
        one, refusal, two, bug = self.cluster.result(before)
        self.assertEqual((one, type(refusal), two, type(bug)), (1, zc.DomainError, 2, zc.CallFailed))
        self.assertEqual(self.cluster.result(after, 0.5), [3])
        self.assert_notes([1, 2, 3])

    def test_callback_may_cancel_the_next_call_and_stop_the_node(self) -> None:
        first, second, third = (self.follower.propose(Notes.note(number)) for number in (1, 2, 3))
        _ = first.addCallback(lambda _: second.cancel()).addCallback(lambda _: self.follower.shutdown())
        self.cluster.result(first)
        self.failureResultOf(second, CancelledError)
        self.assertEqual(self.cluster.result(third), 3)

    def test_slow_leader_gets_repetitions_ever_more_rarely(self) -> None:
        sent: list[float] = []

        def watch(kind: str, _source: str, _target: str, message: object) -> None:
            if kind == "request" and isinstance(message, ProposeRequest):
                sent.append(self.cluster.clock.seconds())

        let_through = self.hold_changes(self.leader.machine)
        self.cluster.network.watch = watch
        call = self.call([1], timeout=100)
        self.cluster.run(60)
        let_through(100)
        self.assertEqual(self.cluster.result(call), [1])
        self.assertIn(len(sent), range(2, 6))  # with constant pauses, a minute would have many more

    def test_members_drop_the_replies_that_the_caller_has_received(self) -> None:
        self.cluster.result(self.call(range(2000)))
        self.cluster.settle()
        # That is less than five bytes for each call, so most replies are gone.
        self.assertLess(sum(map(len, parts(self.other).applied.sessions.snapshot())), 10_000)

    def test_call_too_far_above_the_oldest_open_one_waits_at_its_caller(self) -> None:
        self.patch(_ordered_calls, "ORDERED_WINDOW", 50)
        self.link(self.follower, self.leader).reply_loss = 1
        calls = self.call(range(200))
        self.cluster.run(2)
        self.assertEqual(self.query(InFields.notes()), list(range(50)))
        self.cluster.network.restore()
        self.assertEqual(self.cluster.result(calls), list(range(1, 201)))


class SessionTests(OrderTestCase):
    def test_calls_that_an_expired_session_has_refused_keep_their_order_in_a_new_one(self) -> None:
        self.begin(max_sessions=1)
        self.cluster.result(self.leader.register_session())  # which displaces the follower's
        self.assertEqual(
            self.cluster.result(self.call(range(3 * MAX_FORWARDED))), list(range(1, 3 * MAX_FORWARDED + 1))
        )

    def refuse(self, *errors: zc.ConsensusError) -> None:
        """Let the leader refuse the next commands that have arrived in their turn, each with one of these errors."""
        left = list(errors)
        processor: Any = parts(self.leader).processor
        self.patch(processor.evaluator, "_refusal", lambda _: left.pop(0) if left else None)

    def test_call_that_was_overtaken_takes_no_effect_in_a_new_session(self) -> None:
        self.begin(max_sessions=1)
        self.refuse(zc.NotLeader(None))  # as for a void entry
        first, second = self.call([1]), self.call([2])
        self.assertEqual(self.cluster.result(second), [1])
        self.cluster.result(self.leader.register_session())
        self.assertIsInstance(self.cluster.result(first)[0], zc.NotLeader)
        self.assertEqual(self.cluster.result(self.call([3])), [2])
        self.assert_notes([2, 3])

    def test_calls_that_were_refused_for_now_and_not_overtaken_go_on_in_a_new_session(self) -> None:
        self.begin(max_sessions=1)
        self.cluster.result(self.leader.register_session())
        self.refuse(zc.NotLeader(None), zc.NotLeader(None))
        self.assertEqual(self.cluster.result(self.call([1, 2])), [1, 2])

    def test_late_news_of_the_expiry_holds_up_no_call_whose_repetition_was_refused(self) -> None:
        self.begin(max_sessions=1)
        self.cluster.result(self.leader.register_session())
        self.cluster.settle()
        resume = parts(self.leader).pauses.pause()
        first = self.call([1])
        self.cluster.run(1)
        self.refuse(zc.Overloaded("commands", 1))
        self.cluster.run(4)
        resume()
        self.cluster.run(1)
        self.assertEqual(self.cluster.result(self.call([2]), 1), [2])
        self.assertEqual(self.successResultOf(first), [1])

    def test_other_caller_cannot_use_up_the_numbers_of_a_session_of_a_node(self) -> None:
        self.begin()
        self.cluster.settle()
        session = parts(self.follower).calls._session
        for node in (self.leader, self.other):
            self.cluster.error(node.propose(Notes.note(9), session=session, sequence=1000), SessionExpired)
        self.assertEqual(self.cluster.result(self.call([1])), [1])

    def test_callback_may_cancel_a_call_that_waits_for_a_session_while_the_node_stops(self) -> None:
        self.begin()
        self.cluster.isolate(self.other)
        self.cluster.until(lambda: self.other.metrics().leader_id is None)
        first, second, third = (self.other.propose(Notes.note(number)) for number in (1, 2, 3))
        calls = parts(self.other).calls
        _ = first.addErrback(lambda _: second.cancel())
        self.cluster.result(self.other.shutdown())
        self.failureResultOf(second, CancelledError)
        self.failureResultOf(third, zc.NodeStopped)
        self.assertEqual(calls.count, 0)


class SharedEntryTests(OrderTestCase):
    def setUp(self) -> None:
        self.begin()

    def test_calls_share_entries_and_subscribers_still_get_each(self) -> None:
        changes: list[Any] = []
        self.other.on_state_change(changes.append)
        self.assertLess(self.entries_for(lambda: self.call(range(200))), 10)
        self.assert_notes(range(200))
        applied = [each for each in changes if isinstance(each, CommandApplied)]
        self.assertEqual(
            [(each.command, each.result) for each in applied][-200:], [(Notes.note(n), n + 1) for n in range(200)]
        )

    def test_large_results_among_small_ones_reach_their_callers_at_a_follower(self) -> None:
        sizes = [10, 300_000, 10, 2000, 300_000] * 4
        results = self.cluster.result(propose_all(self.follower, map(Notes.large, sizes)))
        self.assertEqual(results, [bytes([number]) * size for number, size in enumerate(sizes, 1)])

    def test_ids_from_the_context_rise_across_snapshots_restarts_and_leaders(self) -> None:
        ids: list[int] = []
        for _ in range(3):
            leader = self.cluster.leader()
            new = self.cluster.result(propose_all(leader, [Notes.new_id()] * 300))
            ids += new
            self.cluster.settle()
            for node in list(self.cluster.nodes.values()):
                self.cluster.result(node.snapshot())
                self.restart(node.node_id)
        self.assertEqual(ids, sorted(set(ids)))


class SharedEntryInDatabaseTests(SharedEntryTests):
    kind = InDatabase


class MergingTests(OrderTestCase):
    def test_merged_changes_give_the_items_and_their_order_that_the_calls_did(self) -> None:
        self.begin()
        self.propose(InFields.put("old", 0))
        puts = [("a", 1), ("b", 1), ("a", 2), ("old", None), ("a", None), ("c", 1), ("a", 3), ("old", 4), ("b", 5)]
        self.assertEqual(self.entries_for(lambda: propose_all(self.leader, [InFields.put(*each) for each in puts])), 1)
        for node in self.cluster.nodes.values():
            self.assertEqual(self.query(InFields.items(), node), [("b", 5), ("c", 1), ("a", 3), ("old", 4)])
