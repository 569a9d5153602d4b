"""The migration of the registry from version 1 to version 2, for the simulator."""

from __future__ import annotations

from random import Random
from typing import Any

from zlayer_consensus import Application
from zlayer_consensus.testing.simulation import Scenario

from . import registry_1, registry_2


def commands(random: Random, client: int) -> Any:
    if random.random() < 0.4:
        return registry_2.Release(f"ip{random.randint(1, 8)}")
    owner = f"{client}-{random.getrandbits(32)}"
    return registry_2.Allocate(owner, random.choice([300, 2000]), random.choice(["", "", "", "note"]))


def migration(new: Application = registry_2.application) -> Scenario:
    """Return the scenario of the upgrade to a release of version 2."""
    return Scenario(registry_1.application, upgrade_to=new, commands=commands, read=lambda state: state)
