"""Tests for exceptions in commands: a member goes on only if the log records that a majority has met the same."""

from __future__ import annotations

from dataclasses import dataclass, field
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.classes import ClassTestCase, scenario
from tests.kits.functions import function_application
from tests.kits.node_cluster import parts, problems_of
from zlayer_consensus.errors import ApplyFailed
from zlayer_consensus.raft import NEW_CLUSTER, EntryKind, FeatureLevels, NewEntry
from zlayer_consensus.sqlite import ReplicatedDatabase
from zlayer_consensus.testing import Cluster
from zlayer_consensus.testing.simulation import SimulationFailed, simulate

FAULTS: dict[object, type[BaseException] | None] = {}
"""The exception for the text "risky": by the id of a node's state, or for all other nodes under None."""


@dataclass
class Notes(zc.Replicated):
    texts: list[str] = field(default_factory=list)

    @zc.command
    def add(self, text: str) -> int:
        self.texts.append(text)
        if text.startswith("risky") and (fault := FAULTS.get(id(self), FAULTS.get(None))):
            raise fault("secret")
        return len(self.texts)

    @zc.command
    def later(self, texts: list[str]) -> None:
        for text in texts:
            self.timers.set(Notes.add(text), after=1)

    @zc.query
    def all(self) -> list[str]:
        return self.texts

    @zc.query
    def broken(self) -> int:
        return 1 // 0


class FailureTestCase(ClassTestCase):
    def setUp(self) -> None:
        self.addCleanup(FAULTS.clear)

    def fault(self, node: zc.ConsensusNode, kind: type[BaseException] | None = NameError) -> None:
        self.cluster.settle()  # the first entries replace the state
        FAULTS[id(node.machine.state)] = kind

    def assert_stops(self, node: zc.ConsensusNode, text: str) -> None:
        error = self.cluster.result(node.when_stopped())
        self.assertIsInstance(error, ApplyFailed)
        self.assertIn(text, str(error))
        self.kill(node.node_id)

    def assert_fails(self, at: zc.ConsensusNode | None = None, **options: Any) -> None:
        error = self.cluster.error((at or self.cluster.leader()).propose(Notes.add("risky"), **options), zc.CallFailed)
        self.assertEqual((error.exception, error.text), ("NameError", "secret"))

    def assert_serving(self, *texts: str) -> None:
        self.propose(Notes.add("last"))
        for node in self.cluster.nodes.values():
            self.assertEqual(self.query(Notes.all(), node), [*texts, "last"])


class EveryMemberTests(FailureTestCase):
    def setUp(self) -> None:
        super().setUp()
        FAULTS[None] = NameError

    def test_call_fails_at_every_node_and_in_a_session_and_keeps_its_changes(self) -> None:
        leader = self.start(Notes, 1, 2, 3)
        session = self.cluster.result(leader.register_session())
        for node in self.cluster.nodes.values():
            self.assert_fails(node)
            self.assert_fails(node, session=session, sequence=1)
        self.assert_serving(*["risky"] * 4)
        self.assertEqual(leader.metrics().term, self.cluster.leader().metrics().term)

    def test_single_node_and_cluster_with_a_voter_down_go_on(self) -> None:
        for ids in ((1,), (1, 2, 3)):
            self.start(Notes, *ids)
            for node in self.cluster.followers()[:1]:
                self.cluster.isolate(node)
                self.kill(node.node_id)
            self.assert_fails()
            self.assert_serving("risky")

    def test_problem_names_the_method_and_the_exception_but_not_its_text_and_the_log_is_limited(self) -> None:
        leader = self.start(Notes, 1, 2, 3)
        for _ in range(20):
            self.assert_fails()
        self.assertEqual(self.cluster.error(leader.query(Notes.broken()), zc.CallFailed).exception, "ZeroDivisionError")
        self.assertEqual(
            problems_of(leader, "calls_fail"),
            {
                "add": "has seen add fail 20 times, last with NameError",
                "broken": "has seen broken fail once, last with ZeroDivisionError",
            },
        )
        self.assertNotIn("secret", repr(leader.metrics().problems))
        self.assertEqual(len(self.flushLoggedErrors(NameError)), 3)

    def test_many_failing_commands_cause_no_election_and_do_not_prevent_snapshots(self) -> None:
        leader = self.start(Notes, 1, 2, 3, snapshot_logs_since_last=50)
        term, calls = leader.metrics().term, [leader.propose(Notes.add("risky"), timeout=60) for _ in range(200)]
        self.cluster.error(calls[99], zc.CallFailed)
        self.cluster.until(lambda: leader.metrics().snapshot is not None)
        follower = self.restart(self.cluster.followers()[0].node_id, kill=True)
        for call in calls[:99] + calls[100:]:
            self.cluster.error(call, zc.CallFailed)
        self.assert_serving(*["risky"] * 200)
        self.assertEqual((leader.metrics().term, follower.metrics().stopped), (term, False))
        self.assertEqual(leader._running().applied.sessions.failed_entries, set())

    def test_reads_waits_and_a_requested_snapshot_do_not_wait_for_the_end_of_a_stream_of_failing_commands(self) -> None:
        leader, is_over = self.start(Notes, 1, 2, 3), False

        def repeat(_outcome: object = None) -> None:
            if not is_over:
                _ = leader.propose(Notes.add("risky")).addBoth(repeat)

        for _ in range(8):
            repeat()
        self.cluster.run(0.2)
        for node in self.cluster.nodes.values():
            for linearizable in (True, False):
                self.cluster.result(node.query(Notes.all(), linearizable=linearizable), 1)
            self.cluster.result(node.wait_until(Notes.all()), 1)
            self.cluster.result(node.trigger("snapshot"), 1)
        is_over = True

    def test_replay_and_a_new_learner_find_the_records_without_a_majority(self) -> None:
        leader = self.start(Notes, 1, 2, 3)
        for _ in range(30):
            self.assert_fails()
        learner = self.cluster.make(4)
        self.cluster.result(leader.add_learner(4, learner.address))
        self.assert_serving(*["risky"] * 30)
        self.cluster.run(2)  # so that the commit index is on disk
        self.propose(Notes.add("uncertain"))
        self.cluster.settle()
        for node_id in (1, 2, 3, 4):
            self.kill(node_id)
        node = self.restart(1)
        self.cluster.until(lambda: len(node.machine.state.texts) >= 30 and node._running().applied.readable)
        self.assertEqual(problems_of(node, "calls_fail"), {})

    def test_next_leader_decides_if_the_leader_is_cut_off_while_it_asks(self) -> None:
        old = self.start(Notes, 1, 2, 3)
        call = old.propose(Notes.add("risky"), timeout=60)
        self.cluster.until(lambda: old._running().applied.in_doubt)
        self.cluster.isolate(old)
        new = self.cluster.leader(among=set(self.cluster.nodes) - {old.node_id})
        self.cluster.until(lambda: new.metrics().last_applied == new.metrics().last.index)
        self.cluster.error(old.query(Notes.all(), 1, linearizable=False), zc.DeadlineExceeded)
        self.assertIn("waits until a majority has met it", problems_of(old, "awaits_failure")[""])
        self.cluster.network.heal()
        self.cluster.error(call, zc.CallFailed)
        self.assert_serving("risky")

    def test_snapshot_from_the_leader_ends_a_hold(self) -> None:
        leader = self.start(Notes, 1, 2, 3, max_in_snapshot_log_to_keep=0)
        follower = self.cluster.followers()[0]
        call = leader.propose(Notes.add("risky"))
        self.cluster.step = 0.0002
        self.cluster.until(lambda: follower._running().applied.in_doubt)
        self.cluster.isolate(follower)
        self.cluster.step = 0.005
        self.cluster.error(call, zc.CallFailed)
        self.cluster.run(60, step=0.05)
        self.propose(Notes.add("more"), leader)
        self.cluster.result(leader.trigger("snapshot"))
        self.cluster.run(5)
        self.cluster.network.heal()
        self.assert_serving("risky", "more")
        self.assertIsNotNone(follower.metrics().snapshot)

    def test_members_can_change_while_the_leader_asks(self) -> None:
        leader = self.start(Notes, 1, 2, 3)
        gone = self.cluster.followers()[0].node_id
        calls = [leader.propose(Notes.add("risky"), timeout=60) for _ in range(20)]
        self.cluster.result(leader.remove_voter(gone))
        for call in calls:
            self.cluster.error(call, zc.CallFailed)
        self.kill(gone)
        self.assert_serving(*["risky"] * 20)

    def test_timers_that_raise_are_dropped_and_the_others_run(self) -> None:
        leader = self.start(Notes, 1, 2, 3)
        self.propose(Notes.later(["a", "risky", "risky too", "the last one"]))
        self.cluster.run(5)
        self.assert_serving("a", "risky", "risky too", "the last one")
        self.assertEqual((leader.metrics().methods["add"].failed, leader.machine.next_timer()), (2, None))

    def test_errors_of_the_host_stop_every_member(self) -> None:
        for kind in (MemoryError, RecursionError, SystemExit):
            FAULTS[None] = kind
            leader = self.start(Notes, 1)
            _ = leader.propose(Notes.add("risky")).addErrback(lambda _: None)
            self.assert_stops(leader, kind.__name__)

    def test_orderly_stop_of_a_single_node_lets_its_exceptions_be_recorded(self) -> None:
        leader = self.start(Notes, 1)
        calls = [leader.propose(Notes.add("risky")).addErrback(lambda _: None) for _ in range(5)]
        self.cluster.step = 0.0001
        self.cluster.until(lambda: calls[0].called)
        self.cluster.step = 0.005
        self.restart(1)
        self.assert_serving(*["risky"] * 5)


class SomeMembersTests(FailureTestCase):
    def test_leader_that_raises_alone_stops_and_the_others_keep_the_write_and_say_why(self) -> None:
        leader = self.start(Notes, 1, 2, 3)
        self.fault(leader)
        self.cluster.error(leader.propose(Notes.add("risky")), zc.OutcomeUnknown)
        self.assert_stops(leader, "NameError: secret, but node")
        self.assert_serving("risky")
        [text] = problems_of(self.cluster.leader(), "member_failed").values()
        self.assertRegex(text, r"has stopped because of the application: NameError at entry \d+, the command add")
        FAULTS.clear()
        self.restart(leader.node_id)
        self.cluster.run(3)
        self.assertEqual([problems_of(each, "member_failed") for each in self.cluster.nodes.values()], [{}] * 3)

    def test_follower_or_learner_that_raises_alone_stops_without_showing_or_saving_its_state(self) -> None:
        leader = self.start(Notes, 1, 2, 3)
        learner = self.cluster.make(4)
        self.cluster.result(leader.add_learner(4, learner.address))
        self.cluster.settle()
        changes: list[Any] = []
        victims = learner, self.cluster.followers()[0]
        for node in victims:
            self.fault(node)
            node.on_state_change(changes.append)
        self.assertEqual(self.propose(Notes.add("risky")), 1)
        self.cluster.until(lambda: learner._running().applied.in_doubt)
        waiting = learner.query(Notes.all(), linearizable=False), learner.trigger("snapshot")
        for node in victims:
            self.assert_stops(node, "but the leader has applied it")
        for each in waiting:
            self.cluster.error(each, zc.NodeStopped)
        self.assertEqual((changes, learner.metrics().snapshot), ([], None))
        self.assert_serving("risky")

    def test_two_of_three_that_raise_stop_if_the_third_can_be_reached(self) -> None:
        leader = self.start(Notes, 1, 2, 3)
        other, good = self.cluster.followers()
        for node in (leader, other):
            self.fault(node)
        _ = leader.propose(Notes.add("risky")).addErrback(lambda _: None)
        self.assert_stops(leader, f"node {good.node_id} has applied it")
        self.assert_stops(other, "has applied it")
        self.assertEqual(good.machine.state.texts, ["risky"])

    def test_member_that_has_not_raised_or_has_raised_another_type_stops_at_the_record(self) -> None:
        for kind, text in ((None, "and this one has not"), (KeyError, "but the other members have met NameError")):
            FAULTS.clear()
            FAULTS[None] = NameError
            leader = self.start(Notes, 1, 2, 3)
            odd = self.cluster.followers()[0]
            self.fault(odd, kind)
            self.cluster.isolate(odd)
            self.assert_fails(leader)
            self.cluster.network.heal()
            self.assert_stops(odd, text)
            self.assert_serving("risky")

    def test_member_stops_if_another_of_the_timers_of_an_entry_raises_there(self) -> None:
        FAULTS[None] = NameError
        self.start(Notes, 1, 2, 3)
        odd = self.cluster.followers()[0]
        self.propose(Notes.later(["risky", "risky too"]))
        self.cluster.settle()
        timers: Any = odd.machine._timers
        timers.cancel(timers.ordered[0][1])
        self.assert_stops(odd, "the timer add")


class ReplayTests(FailureTestCase):
    def test_acknowledged_command_that_now_raises_fails_only_with_the_emergency_setting(self) -> None:
        self.start(Notes, 1, 2, 3, digest_interval=0)
        self.propose(Notes.add("risky"))
        self.cluster.settle()
        for node_id in (1, 2, 3):
            self.kill(node_id)
        FAULTS[None] = NameError
        for node_id in (1, 2, 3):
            self.restart(node_id)
        self.cluster.run(20)
        for node in self.cluster.nodes.values():
            [problem] = [each for each in node.metrics().problems if each.kind == "awaits_failure"]
            self.assertIn("accept_changed_code", problem.remedy)
        for node_id in (1, 2):
            self.restart(node_id, accept_changed_code=True)
        self.assert_serving("risky")

    def test_record_counts_although_a_restore_lies_between_it_and_its_entry(self) -> None:
        """The backup has ended between an exception and its record, so the new cluster appends that."""
        FAULTS[None] = NameError
        node = self.start(Notes, 1)
        failing = node.propose(Notes.add("risky"))
        marker = parts(node).proposals.submit(NewEntry(NEW_CLUSTER, EntryKind.NOOP), 5)
        self.cluster.error(failing, zc.CallFailed)
        self.cluster.result(marker)
        self.assert_serving("risky")

    def test_failed_command_that_now_succeeds_stops_the_member(self) -> None:
        FAULTS[None] = NameError
        self.start(Notes, 1)
        self.assert_fails()
        self.kill(1)
        FAULTS.clear()
        self.assert_stops(self.restart(1), "and this one has not")


def test_exception_is_a_refusal_without_a_record_below_the_toolkit_level(monkeypatch: pytest.MonkeyPatch) -> None:
    application = function_application([0], lambda state, divisor: 1 // divisor, exceptions_are_results=True)
    with Cluster(application) as cluster, pytest.raises(zc.CallFailed, match="ZeroDivisionError"):
        cluster.propose(0)
    monkeypatch.setattr("zlayer_consensus.node._upgrades.FeatureLevels", lambda _, version: FeatureLevels(2, version))
    with Cluster(application) as cluster:
        with pytest.raises(zc.DomainError) as caught:
            cluster.propose(0)
        assert (caught.value.reason, cluster.node().metrics().last.index) == ("ZeroDivisionError", 3)


class Rows(ReplicatedDatabase):
    migrations = {1: "CREATE TABLE t (n)"}  # noqa: RUF012

    @zc.command
    def add(self, later: bool) -> None:
        if later:
            self.timers.set(Rows.add(False), after=1)
            return
        self.db.execute("INSERT INTO t VALUES (1)")
        self.db.execute("SELECT typo FROM t")

    @zc.query
    def count(self) -> int:
        return int(self.db.execute("SELECT count(*) FROM t").fetchone()[0])


def test_failed_call_is_rolled_back_in_a_database_and_a_test_gets_its_traceback_even_from_a_timer() -> None:
    with Cluster(Rows) as cluster:
        with pytest.raises(zc.CallFailed, match="no such column: typo") as caught:
            cluster.propose(Rows.add(later=False))
        assert "typo" in str(caught.value.__cause__)
        cluster.propose(Rows.add(later=True))
        with pytest.raises(zc.CallFailed, match="typo"):
            cluster.advance(5)
        cluster.advance(5)
        assert cluster.query(Rows.count()) == 0


@pytest.mark.slow
def test_simulated_clusters_survive_bugs_and_an_upgrade_but_a_users_simulation_reports_the_bug() -> None:
    assert simulate(scenario, seeds=range(1, 9)).verdicts["passed"] >= 6
    with pytest.raises(SimulationFailed, match="no such column: typo"):
        simulate(Rows, commands=lambda *_: Rows.add(later=False), seeds=[1], shrink_seconds=0)
