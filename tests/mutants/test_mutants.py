"""The patches of the mutants must still apply to the code. ``make mutants`` simulates them."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path
from pkgutil import resolve_name

import pytest
from twisted.python.reflect import namedAny
from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.mutants._patch import load_all


class MutantTests(SynchronousTestCase):
    def test_every_mutant_applies_and_uses_only_defined_names(self) -> None:
        """A mutant that raises ``NameError`` would count as caught, although the simulator never saw its bug."""
        mutants = load_all()
        self.assertTrue(mutants)
        copies = Path(self.mktemp())
        for mutant in mutants.values():
            copy = copies / mutant.name
            for path in mutant.paths:
                (copy / path).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(ROOT / path, copy / path)
            mutant.apply(copy)
            for path in mutant.paths:
                mutated = (copy / path).read_bytes()
                self.assertNotEqual(mutated, (ROOT / path).read_bytes(), mutant.name)
                compile(mutated, f"{path} with {mutant.name}", "exec")
        ruff = [sys.executable, "-m", "ruff", "check", "--isolated", "--no-cache", "--no-respect-gitignore"]
        options = ["--select=F821", "--target-version=py311", "--output-format=concise"]
        done = subprocess.run([*ruff, *options, copies], capture_output=True, text=True, check=False)
        self.assertEqual(done.returncode, 0, done.stdout + done.stderr)

    @pytest.mark.slow
    def test_every_scenario_and_test_that_a_mutant_names_exists(self) -> None:
        for mutant in load_all().values():
            if mutant.scenario:
                self.assertIsNotNone(resolve_name(mutant.scenario))
            if mutant.test:
                self.assertTrue(callable(namedAny(mutant.test)), mutant.name)

    def test_mutants_of_the_toolkit_need_no_bundled_application(self) -> None:
        for mutant in load_all([Path(__file__).parent]).values():
            self.assertNotIn("contrib", " ".join([mutant.scenario, mutant.test, *mutant.paths]), mutant.name)
