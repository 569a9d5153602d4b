"""The patches in ``tests/mutants/patches`` must still apply to the code. ``make mutants`` simulates them."""

from __future__ import annotations

import shutil
from pathlib import Path

from twisted.trial.unittest import SynchronousTestCase

from tests import ROOT
from tests.mutants._patch import load_all


class MutantTests(SynchronousTestCase):
    def test_every_mutant_applies_and_compiles(self) -> None:
        mutants = load_all()
        self.assertTrue(mutants)
        copy = Path(self.mktemp())
        for mutant in mutants.values():
            for path in mutant.paths:
                (copy / path).parent.mkdir(parents=True, exist_ok=True)
                shutil.copyfile(ROOT / path, copy / path)
            mutant.apply(copy)
            for path in mutant.paths:
                mutated = (copy / path).read_bytes()
                self.assertNotEqual(mutated, (ROOT / path).read_bytes(), mutant.name)
                compile(mutated, f"{path} with {mutant.name}", "exec")
