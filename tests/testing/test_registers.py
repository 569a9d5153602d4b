"""The simulator's default scenario: its commands, and the bursts and cancellations of its callers."""

from __future__ import annotations

from random import Random

import attrs
import pytest
from twisted.trial.unittest import SynchronousTestCase

from zlayer_consensus import ConsensusConfig
from zlayer_consensus.node._execution._command_check import CommandCheck
from zlayer_consensus.testing.simulation import Propose
from zlayer_consensus.testing.simulation._plans._plan import CALLER_KINDS, Fault, Plan
from zlayer_consensus.testing.simulation._registers import RegistersScenario
from zlayer_consensus.testing.simulation._run import Outcome, run_plan


def run_with(*kinds: str, clients: int = 0, seed: int = 1) -> Outcome:
    """Run three nodes for a moment. Nothing disturbs them but these faults, whose details ``seed`` decides."""
    plan = Plan.draw(7)
    config = ConsensusConfig(_loop_probe_interval_ms=0)
    knobs = attrs.evolve(plan.knobs, config=config, voters=3, duration=0.3, trial="", early_faults=False)
    knobs = attrs.evolve(knobs, delay=(0.0, 0.002), disk_latency=0.001, loss=0.0, reply_loss=0.0, straggle=0.0)
    knobs = attrs.evolve(knobs, clients=clients, think_time=0.01, value_bytes=0)
    return run_plan(plan.evolve(knobs=knobs, faults=tuple(Fault(0.1, kind, seed) for kind in kinds)))


class ActionTests(SynchronousTestCase):
    def test_clients_use_every_kind_of_action_and_never_repeat_a_command(self) -> None:
        actions = RegistersScenario().actions(Plan.draw(1, upgrade=True), lambda: 1)
        random = Random(1)
        made = [actions(random, client) for client in (1, 2) for _ in range(200)]
        requests = [action.request for action in made if isinstance(action, Propose)]
        self.assertEqual(len(requests), len(set(requests)))
        names = {"write", "swap", "clear", "exchange", "reserved write", "read", "read of all"}
        self.assertEqual({action.name for action in made}, names)

    def test_plans_have_every_kind_of_caller_and_are_otherwise_those_of_any_scenario(self) -> None:
        scenario = RegistersScenario()
        kinds = set[str]()
        for seed in range(1, 10):
            plan = scenario.plan(seed)
            kinds |= {fault.kind for fault in plan.faults}
            others = tuple(fault for fault in plan.faults if fault.kind not in CALLER_KINDS)
            self.assertEqual(plan.evolve(faults=others), Plan.draw(seed))
        self.assertLessEqual(set(CALLER_KINDS), kinds)


class RunTests(SynchronousTestCase):
    def test_refusals_of_check_command_and_of_a_dataclass_are_no_violations(self) -> None:
        outcome = run_with(clients=3)
        self.assertFalse(outcome.failed, str(outcome))
        self.assertIn("failed: command_refused", outcome.counts)
        self.assertIn("refused clear", outcome.counts)

    @pytest.mark.slow
    def test_command_that_has_escaped_check_command_is_detected(self) -> None:
        self.patch(CommandCheck, "check", lambda *_: None)
        outcome = run_with(clients=3)
        self.assertEqual((outcome.verdict, outcome.invariant), ("safety", "check_command"), str(outcome))

    @pytest.mark.slow
    def test_calls_of_a_burst_are_checked_for_their_order(self) -> None:
        for kind in ("burst at leader", "burst at follower"):
            outcome = run_with(kind)
            self.assertFalse(outcome.failed, str(outcome))
            self.assertGreaterEqual(outcome.counts["calls in order"], 5)

    @pytest.mark.slow
    def test_cancelled_command_counts_as_an_unknown_outcome(self) -> None:
        outcome = run_with("cancellations", clients=3, seed=5)
        self.assertFalse(outcome.failed, str(outcome))
        self.assertIn("unknown: cancelled", outcome.counts)
