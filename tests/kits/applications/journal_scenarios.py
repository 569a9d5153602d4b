"""The journal with checkpoints, for the simulator."""

from __future__ import annotations

from random import Random

from zlayer_consensus.testing.simulation import Scenario

from .journals import Write, release
from .kept_journals import CommitsInApply, KeptJournal, NotesVersions


def commands(random: Random, client: int) -> Write:
    kind = "refused" if random.random() < 0.1 else "row"
    return Write(f"{kind} {client}-{random.getrandbits(32)}", alarm_ms=random.choice([0, 0, 0, 300, 2000]))


def newest_rows(journal: KeptJournal) -> list[tuple[str, int, int]]:
    return journal.rows(max(1, journal.count - 2))


def scenario(machine: type[KeptJournal] = KeptJournal) -> Scenario:
    """Return the scenario of a database that survives its restarts."""
    return Scenario(release(machine), commands=commands, read=newest_rows)


def careless() -> Scenario:
    """Return the same with a machine that commits by itself. That may cost rebuilds, and nothing else."""
    return scenario(CommitsInApply)


def upgrade() -> Scenario:
    """Return the same with a new version, whose ``on_version`` changes the state."""
    return Scenario(release(NotesVersions), upgrade_to=release(NotesVersions, 2), commands=commands, read=newest_rows)
