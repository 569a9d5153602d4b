"""A rate limiter as a state machine, for the simulator, optionally with a bug edited into version 2."""

from __future__ import annotations

import sys
from itertools import count
from random import Random
from types import ModuleType
from typing import Any

from tests import ROOT
from zlayer_consensus.testing.simulation import Scenario

_numbers = count()


def limiter(version: int, *edit: str) -> Any:
    """Return the module of a version, in whose source one text may be replaced by another."""
    source = (ROOT / "tests" / "kits" / "applications" / f"limiter_{version}.py").read_text(encoding="utf-8")
    if edit:
        assert edit[0] in source, edit
        source = source.replace(edit[0], edit[1])
    module = ModuleType(f"limiter_{version}_{next(_numbers)}")
    sys.modules[module.__name__] = module  # dataclasses look their module up
    exec(compile(source, module.__name__, "exec", dont_inherit=True), vars(module))
    return module


def upgrade(*edit: str, **clients: Any) -> Scenario:
    """Return the scenario of the upgrade from version 1 to version 2, which may be edited."""
    new = limiter(2, *edit)

    def commands(random: Random, _client: int) -> Any:
        key = random.choice("ab")
        return new.Reset(key) if random.random() < 0.02 else new.Take(key, random.choice([1, 1, 1, 3]))

    return Scenario(limiter(1).limiter, upgrade_to=new.limiter, commands=commands, **clients)
