"""Plans that failed once do not fail any more.

``make mutants`` checks that they still fail when a patch takes back what has mended them.
"""

from collections.abc import Callable

import pytest
from twisted.trial.unittest import SynchronousTestCase

from tests.mutants._patch import load_all
from tests.mutants.reseed import REGRESSIONS
from zlayer_consensus.testing.simulation._plan_file import load_plan
from zlayer_consensus.testing.simulation._run import run_plan

PLANS = {path.stem: path for path in sorted(REGRESSIONS.glob("*.json"))}
PATCHES = load_all(REGRESSIONS)
"""Those of bugs; the other plans show what was wrong with the simulator itself."""


class RegressionTests(SynchronousTestCase):
    def test_each_patch_has_a_plan(self) -> None:
        self.assertEqual(set(PATCHES) - set(PLANS), set())


def _run(name: str) -> Callable[[SynchronousTestCase], None]:
    def test(self: SynchronousTestCase) -> None:
        """What failed once does not fail again; nor is it vacuous if its patch is to fail."""
        outcome = run_plan(load_plan(PLANS[name].read_text(encoding="utf-8")))
        self.assertFalse(outcome.failed, str(outcome))
        if name in PATCHES:
            self.assertEqual(outcome.verdict, "passed", str(outcome))

    return test


@pytest.mark.slow
class PlanTests(SynchronousTestCase):
    """One test for each plan, so that several can run at the same time."""


for _name in PLANS:
    setattr(PlanTests, f"test_{_name.replace('-', '_')}", _run(_name))
