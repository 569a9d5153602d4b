"""The simulator runs an application's timers and explains typical mistakes in them."""

from __future__ import annotations

from collections.abc import AsyncIterator
from itertools import count
from typing import Any

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.applications.alarms import Alarms, simulated
from zlayer_consensus.storage import ApplyContext
from zlayer_consensus.testing.simulation._run import Outcome, run_seed


class Repeating(Alarms):
    """Always sets another timer, so the cluster never stops writing."""

    def on_timer(self, context: ApplyContext) -> Any:
        super().on_timer(context)
        self.state["again"] = context.elapsed_ms + 20


class NeverClearing(Alarms):
    def on_timer(self, context: ApplyContext) -> Any:
        pass


class Cached(Alarms):
    """Caches its next timer outside the state, and loses it on restore."""

    due: int | None = None

    def apply(self, command: Any, context: ApplyContext) -> Any:
        result = super().apply(command, context)
        self.due = super().next_timer()
        return result

    def on_timer(self, context: ApplyContext) -> Any:
        super().on_timer(context)
        self.due = super().next_timer()

    def next_timer(self) -> int | None:
        return self.due

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        await super().restore(chunks)
        self.due = None


@pytest.mark.slow
class TimerTests(SynchronousTestCase):
    def first_failure(self, machine: Any) -> Outcome:
        return next(outcome for seed in range(4, 20) if (outcome := run_seed(seed, simulated(machine))).failed)

    def test_application_with_correct_timers_passes_simulation(self) -> None:
        for machine, seeds in ((Alarms, (1, 4, 5)), (Repeating, (4,))):
            outcomes = [run_seed(seed, simulated(machine)) for seed in seeds]
            self.assertEqual([str(each) for each in outcomes if each.failed], [])
            self.assertTrue(any({"timer fired", "convergence: a timer"} <= each.counts.keys() for each in outcomes))

    def test_timer_that_on_timer_never_removes_is_a_liveness_failure(self) -> None:
        outcome = self.first_failure(NeverClearing)
        self.assertEqual(outcome.verdict, "liveness")
        self.assertIn("on_timer has not removed it", outcome.text)

    def test_timer_that_is_lost_on_restore_is_detected(self) -> None:
        self.assertIn(self.first_failure(Cached).invariant, ("snapshot", "state machine safety"))

    def test_nondeterministic_timer_is_detected(self) -> None:
        delays = count(1000)

        class Jittering(Alarms):
            def on_timer(self, context: ApplyContext) -> Any:
                self.state = {"later": context.elapsed_ms + next(delays)}

        self.assertEqual(self.first_failure(Jittering).invariant, "determinism")
