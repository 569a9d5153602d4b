"""Tests of the simulator's scenario for leases. ``make mutants`` puts more bugs into it."""

from __future__ import annotations

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.examples import example
from tests.kits.scheduling import scenario
from zlayer_consensus.testing.simulation._run import run_seed

SEED = 1
"""A short run."""


@pytest.mark.slow
class ScenarioTests(SynchronousTestCase):
    def test_run_passes_with_jobs_that_finish_and_move_and_is_reproducible(self) -> None:
        outcome = run_seed(SEED, scenario)
        self.assertEqual(outcome.verdict, "passed", str(outcome))
        self.assertLessEqual({"job finished", "job cancelled", "job requeued", "worker paused"}, set(outcome.counts))
        self.assertEqual(run_seed(SEED, scenario), outcome)

    def test_job_that_stays_claimed_is_detected(self) -> None:
        self.patch(example("scheduler"), "requeue", lambda state, lease, context: None)
        self.assertIn("stays claimed", run_seed(SEED, scenario).text)
