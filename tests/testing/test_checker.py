"""Tests for the simulator's checker: it detects violated invariants, and runs that prove nothing."""

from __future__ import annotations

from typing import Any

import attrs
import pytest
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus import ConsensusConfig
from zlayer_consensus.network import SnapshotChunk, SnapshotChunkReply
from zlayer_consensus.node._state_machine._versions import VersionedDeclaration
from zlayer_consensus.raft import (
    NO_LOG,
    AppendReply,
    AppendRequest,
    Entry,
    EntryKind,
    HardState,
    LogId,
    LogWrite,
    RecoveredState,
)
from zlayer_consensus.testing.simulation._checks._checker import Checker, Violation
from zlayer_consensus.testing.simulation._checks._mirror import Mirror
from zlayer_consensus.testing.simulation._plans._plan import TRIALS, Fault, Plan
from zlayer_consensus.testing.simulation._run import Outcome, run_plan


def entry(index: int, term: int, payload: bytes = b"x") -> Entry:
    return Entry.make(index, term, EntryKind.COMMAND, payload, index)


class DurabilityTests(SynchronousTestCase):
    """Whatever a reply acknowledges must be on disk before the reply is sent (H-01, J-21, J-22)."""

    def setUp(self) -> None:
        self.checker = Checker()
        self.checker.started(2)

    def write(self, *, durable: bool = True, **fields: Any) -> None:
        write = LogWrite(**fields)
        self.checker.written(2, write)
        if durable:
            self.checker.durable(2, write)

    def violated_by(self, message: Any, request: Any) -> str:
        try:
            self.checker.message("reply", 1, 2, message, request)
        except Violation as violation:
            return violation.invariant
        return ""

    def appended(self, term: int, match: int, *entries: Entry) -> str:
        reply = AppendReply(term, 1, 1, True, match, NO_LOG, match)
        return self.violated_by(reply, AppendRequest(term, 1, 1, NO_LOG, entries, 0))

    def test_checker_rejects_acknowledgement_unless_the_requested_entries_are_on_disk(self) -> None:
        self.write(entries=(entry(1, 1), entry(2, 1)), hard_state=HardState(2, 0, 0))
        self.assertEqual(self.appended(2, 2, entry(1, 1), entry(2, 1)), "")
        self.assertEqual(self.appended(2, 2, entry(1, 1), entry(2, 2)), "persist before send")
        self.assertEqual(self.appended(2, 3, entry(3, 2)), "persist before send")
        self.write(durable=False, truncate_after=1, entries=(entry(2, 2),))
        self.assertEqual(self.appended(2, 2, entry(2, 2)), "persist before send")

    def test_checker_rejects_acknowledgement_whose_term_is_not_yet_on_disk(self) -> None:
        self.write(entries=(entry(1, 1),), hard_state=HardState(1, 0, 0))
        self.assertEqual(self.appended(2, 1, entry(1, 1)), "persist before send")
        # A late reply to a former leader is not checked against a log that a newer leader has since changed.
        self.write(truncate_after=0, entries=(entry(1, 3),), hard_state=HardState(3, 0, 0))
        self.assertEqual(self.appended(2, 1, entry(1, 1)), "")

    def test_snapshot_must_be_durable_before_it_is_reported_as_installed(self) -> None:
        request = SnapshotChunk(1, LogId(1, 10), b"", b"", 0, 0, b"", True)
        self.assertEqual(self.violated_by(SnapshotChunkReply(1, "installed"), request), "persist before send")
        self.assertEqual(self.violated_by(SnapshotChunkReply(1, "busy"), request), "")
        self.write(reset=LogId(1, 10))
        self.assertEqual(self.violated_by(SnapshotChunkReply(1, "installed"), request), "")

    def test_checker_reports_stored_commit_index_that_exceeds_the_log_or_decreases(self) -> None:
        mirror = Mirror()
        write = LogWrite(entries=(entry(1, 1),), hard_state=HardState(1, 0, 2))
        mirror.written(write)
        self.assertIn("the log ends at 1", mirror.completed(write))
        mirror = Mirror()
        write = LogWrite(entries=(entry(1, 1), entry(2, 1)), hard_state=HardState(1, 0, 2))
        mirror.written(write)
        self.assertEqual(mirror.completed(write), "")
        start = RecoveredState(HardState(1, 0, 1), NO_LOG, LogId(1, 2), terms=((1, 1),))
        self.assertIn("commit 2 was durable", mirror.opened(start))


class VacuousVerdictTests(SynchronousTestCase):
    """A run without faults proves nothing about fault tolerance."""

    def run_with(self, *faults: Fault) -> Outcome:
        plan = Plan.draw(7)
        knobs = attrs.evolve(plan.knobs, loss=0.0, duplicate=0.0, reply_loss=0.0, straggle=0.0, early_faults=False)
        return run_plan(plan.evolve(faults=faults, knobs=knobs))

    @pytest.mark.slow
    def test_run_without_a_harmful_fault_gets_the_vacuous_verdict(self) -> None:
        """A run in which nothing goes wrong proves nothing. A crash or an isolated node is enough for it to pass."""
        outcome = self.run_with(Fault(0.1, "snapshot", 1))
        self.assertEqual(outcome.verdict, "vacuous")
        self.assertIn("nothing went wrong", outcome.text)
        self.assertEqual(self.run_with(Fault(0.1, "crash", 1)).verdict, "passed")
        self.assertEqual(self.run_with(Fault(0.1, "isolate", 1)).verdict, "passed")


@pytest.mark.slow
class BitRotTests(SynchronousTestCase):
    def test_node_with_a_damaged_last_record_refuses_to_start(self) -> None:
        """The run passes, because the other nodes keep working and lose no data (S-02)."""
        plan = Plan.draw(8)
        faults = tuple(Fault(plan.knobs.duration * (0.5 + at / 50), "lost tail", at) for at in range(4))
        outcome = run_plan(plan.evolve(faults=faults))
        self.assertEqual(outcome.verdict, "passed", str(outcome))
        self.assertGreaterEqual(outcome.counts.get("bit rot refused", 0), 1, outcome.counts)


class UpgradeTests(SynchronousTestCase):
    """Nodes are restarted with another release of the application."""

    def run_with(self) -> Outcome:
        plan = Plan.draw(1)
        return run_plan(plan.evolve(faults=(Fault(0.2 * plan.knobs.duration, "upgrade", 1),)))

    @pytest.mark.slow
    def test_new_commands_are_used_once_all_nodes_are_upgraded(self) -> None:
        outcome = self.run_with()
        self.assertEqual(outcome.verdict, "passed", str(outcome))
        self.assertEqual(outcome.counts["versions raised"], 1)
        self.assertGreater(outcome.counts["failed: command_too_new"], 0)
        self.assertGreater(outcome.counts["ok exchange"], 0)

    @pytest.mark.slow
    def test_accepting_new_commands_before_all_nodes_are_upgraded_is_detected(self) -> None:
        self.patch(VersionedDeclaration, "check_command", lambda *_: None)
        outcome = self.run_with()
        self.assertEqual((outcome.verdict, outcome.invariant), ("safety", "versions"), str(outcome))


class OperationalFaultTests(SynchronousTestCase):
    """Tests for simulated faults that occur in operation but are outside the Raft paper's failure model."""

    @pytest.mark.slow
    def test_exception_in_apply_stops_only_that_node(self) -> None:
        """The rest of the cluster keeps running when apply fails on one node (H-81)."""
        plan = Plan.draw(7)
        faults = tuple(Fault(plan.knobs.duration * at, "failing apply", 1) for at in (0.2, 0.5))
        outcome = run_plan(plan.evolve(faults=faults))
        self.assertEqual(outcome.verdict, "passed", str(outcome))
        self.assertGreaterEqual(outcome.counts["stop apply_failed"], 1)

    @pytest.mark.slow
    def test_members_that_lose_their_disks_are_replaced(self) -> None:
        """A member that has forgotten its vote must not vote again under the same identity (H-29, J-11)."""
        plan = Plan.draw(7)
        config = attrs.evolve(plan.knobs.config, replace_lost=True)
        plan = plan.evolve(faults=(Fault(0.2 * plan.knobs.duration, "lost disk", 2),))
        outcome = run_plan(plan.evolve(knobs=attrs.evolve(plan.knobs, config=config)))
        self.assertEqual(outcome.verdict, "passed", str(outcome))
        self.assertEqual((outcome.counts["lost disk"], outcome.counts["lost disk replaced"]), (1, 1))

    @pytest.mark.slow
    def test_each_kind_of_trial_is_run_once_and_passes_on_a_cluster_without_faults(self) -> None:
        plan = Plan.draw(7)
        config = ConsensusConfig(_loop_probe_interval_ms=0)
        for trial in TRIALS:
            knobs = attrs.evolve(
                plan.knobs, config=config, voters=3, clients=0, duration=0.1, streams=True, trial=trial
            )
            outcome = run_plan(plan.evolve(knobs=knobs, faults=()))
            self.assertFalse(outcome.failed, str(outcome))
            for event in ("false alarms", "fast failover") if trial == "failover" else (trial,):
                self.assertEqual(outcome.counts.get(f"trial: {event}"), 1, event)

    @pytest.mark.slow
    def test_cluster_survives_dns_hangs_reused_addresses_overload_and_resets(self) -> None:
        plan = Plan.draw(7)
        kinds = ("hanging name", "taken address", "overload", "reset connections")
        faults = tuple(Fault(plan.knobs.duration * (0.2 + at / 7), kind, 1) for at, kind in enumerate(kinds))
        outcome = run_plan(plan.evolve(faults=faults))
        self.assertEqual(outcome.verdict, "passed", str(outcome))
        self.assertEqual([outcome.counts.get(kind) for kind in kinds], [1, 1, 1, 1])
