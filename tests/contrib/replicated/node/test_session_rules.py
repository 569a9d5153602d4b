"""Each rule of sessions holds after a result, a refusal and a bug, wherever the leader finds the earlier call.

That may be in the same batch, in its draft, in the applied state, in a copy made for a snapshot, or in a snapshot. The
calls of two sessions always share the entries.
"""

from __future__ import annotations

from dataclasses import dataclass
from itertools import count
from typing import Any

from twisted.internet.defer import Deferred

import zlayer_consensus as zc
from tests.contrib.kits.simulated_nodes.classes import ClassTestCase
from tests.kits.simulated_nodes.node_cluster import envelope_from, parts
from zlayer_consensus.contrib import replicated
from zlayer_consensus.errors import SessionSequenceReused, SessionSequenceStale
from zlayer_consensus.network import ForwardedOutcome, ForwardedProposal, ProposeRequest
from zlayer_consensus.node._state._sessions import SessionSettings
from zlayer_consensus.raft import EntryKind
from zlayer_consensus.testing._node_internals import NodeInternals

RUNS: list[int] = []
"""The ``context.index`` of each run."""
ENDINGS = ("result", "refusal", "bug")


@dataclass
class Till(replicated.Replicated):
    taken: int = 0

    @replicated.command
    def take(self, ending: str) -> int:
        RUNS.append(self.context.index)
        self.taken += 1
        if ending == "refusal":
            raise zc.DomainError("no_money", f"in run {len(RUNS)}")
        if ending == "bug":
            raise KeyError(len(RUNS))
        return self.taken


Calls = list[ForwardedProposal]
Outcomes = list[ForwardedOutcome]


class SameBatchTests(ClassTestCase):
    def setUp(self) -> None:
        RUNS.clear()
        self.start(Till, 1, 2)
        self.numbers = count(1)
        self.windowed = self.cluster.result(self.cluster.leader().register_session(owner="anna"))
        self.ordered = self.register()

    def register(self) -> int:
        settings = SessionSettings.of(zc.ConsensusConfig()).encode(is_ordered=True)
        return self.execute(
            [
                ForwardedProposal(
                    settings, EntryKind.SESSION, session=0, sequence=0, timeout_ms=9000, frees=False, previous=None
                )
            ]
        )[0].index

    def call(self, session: int, sequence: int, ending: str = "result") -> ForwardedProposal:
        payload = self.cluster.application.types.encode_request(Till.take(ending))
        previous = None if session == self.windowed else 0
        return ForwardedProposal(
            payload, EntryKind.COMMAND, session, sequence, timeout_ms=9000, frees=False, previous=previous
        )

    def send(self, calls: Calls) -> Deferred[Outcomes]:
        leader, number = self.cluster.leader(), next(self.numbers)
        request = ProposeRequest(leader.term, number, number, tuple(calls))
        replying: Deferred[Any] = leader.raft_service.handle(
            envelope_from(self.cluster.followers()[0], leader), request
        )
        return replying.addCallback(lambda reply: list(reply.outcomes))

    def execute(self, calls: Calls) -> Outcomes:
        return self.cluster.result(self.send(calls))

    def in_turn(self, earlier: Calls, later: Calls) -> tuple[Outcomes, Outcomes]:
        outcomes = self.execute(earlier + later)
        return outcomes[: len(earlier)], outcomes[len(earlier) :]

    def each_ending(self, first: int = 1) -> Calls:
        sessions = self.ordered, self.windowed
        return [self.call(each, number, ending) for number, ending in enumerate(ENDINGS, first) for each in sessions]

    def assert_repetitions_do_not_run(self, calls: Calls, between: Calls) -> None:
        first, again = self.in_turn(calls, between + calls)
        self.assertEqual(len(RUNS), len(calls) + len(between))
        self.assertEqual([each[:2] for each in again[len(between) :]], [each[:2] for each in first])

    def test_repetition_gets_the_first_outcome(self) -> None:
        self.assert_repetitions_do_not_run(self.each_ending(), [])

    def test_ordered_session_keeps_more_replies_than_one_with_a_window(self) -> None:
        *calls, last = (self.call(self.ordered, number, ENDINGS[number % 3]) for number in range(1, 80))
        self.assert_repetitions_do_not_run(calls, [last])

    def test_overtaken_call_runs_only_in_a_session_with_a_window(self) -> None:
        endings = {self.register(): each for each in ENDINGS} | {self.windowed: "result"}
        overtaking = [
            each for one, ending in endings.items() for each in (self.call(one, 1), self.call(one, 3, ending))
        ]
        _, late = self.in_turn(overtaking, [self.call(each, 2) for each in endings])
        self.assertEqual([each.error for each in late], [*[SessionSequenceStale.code] * 3, ""])
        self.assertEqual(len(RUNS), len(overtaking) + 1)

    def test_other_command_with_a_used_sequence_is_refused(self) -> None:
        calls = self.each_ending()
        _, others = self.in_turn(calls, [self.call(each.session, each.sequence, "other") for each in calls])
        self.assertEqual(({each.error for each in others}, len(RUNS)), ({SessionSequenceReused.code}, len(calls)))

    def test_every_run_has_a_higher_index_and_only_results_change_the_state(self) -> None:
        _, later = self.in_turn(self.each_ending(), self.each_ending(4))
        self.assertEqual(RUNS, sorted(set(RUNS)))
        self.assertEqual([each.payload for each in later[:2]], [b"\x03", b"\x04"])


class DraftTests(SameBatchTests):
    def in_turn(self, earlier: Calls, later: Calls) -> tuple[Outcomes, Outcomes]:
        # The leader drops its draft to record that a method has begun to fail, so that has to be over.
        self.execute([self.call(self.register(), 1, "bug")])
        self.cluster.run(0.1)
        RUNS.clear()
        let_through = self.hold_changes(self.cluster.leader().machine)
        first = self.send(earlier)
        self.cluster.run(0.05)
        appended = parts(self.cluster.leader()).core.last.index
        second = self.send(later)
        self.cluster.run(0.05)
        self.assertNoResult(first)
        self.assertGreater(parts(self.cluster.leader()).core.last.index, appended, "the later calls only wait")
        let_through(100)
        return self.cluster.result(first), self.cluster.result(second)


class AppliedTests(SameBatchTests):
    def meanwhile(self) -> None:
        """Let another member lead, since the draft remembers the highest calls."""
        self.cluster.result(self.cluster.leader().transfer_leadership())

    def in_turn(self, earlier: Calls, later: Calls) -> tuple[Outcomes, Outcomes]:
        first = self.execute(earlier)
        self.meanwhile()
        return first, self.execute(later)

    def test_call_whose_reply_was_dropped_does_not_run_again(self) -> None:
        calls = self.each_ending()
        self.execute(calls)
        drop = ForwardedProposal(
            b"", EntryKind.SESSION, self.ordered, sequence=3, timeout_ms=9000, frees=False, previous=None
        )
        self.in_turn([drop, self.call(self.windowed, 100)], calls)
        self.assertEqual({each.error for each in self.execute(calls)}, {SessionSequenceStale.code})
        self.assertEqual(len(RUNS), len(calls) + 1)

    def test_refused_call_keeps_its_session_alive_for_its_owner(self) -> None:
        for number in (1, 2):
            NodeInternals(self.cluster.leader()).age(2000)  # more than half of the time after which it would expire
            self.execute([self.call(each, number, "refusal") for each in (self.ordered, self.windowed)])
            self.meanwhile()
        self.assertEqual(len(RUNS), 2 * 2)  # each call in both sessions
        self.assertEqual(parts(self.cluster.leader()).applied.sessions.owner_of(self.windowed), "anna")


class SnapshotTests(AppliedTests):
    def meanwhile(self) -> None:
        super().meanwhile()
        self.cluster.settle()
        for node in self.cluster.nodes.values():
            self.cluster.result(node.snapshot())


class RestartTests(SnapshotTests):
    def meanwhile(self) -> None:
        super().meanwhile()
        for node_id in (1, 2):
            self.restart(node_id, kill=True)
        self.cluster.settle()
