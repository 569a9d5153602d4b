"""Random faults against the core alone, by seed: J-31, J-69 and the invariants of the whole catalogue.

``python -m tests.raft.fuzz --seeds 1..1000`` runs more of them.
"""

from __future__ import annotations

import unittest

import pytest

from tests.raft.fuzz import run

SEEDS = range(1, 21)


@pytest.mark.slow
class CoreFuzzTests(unittest.TestCase):
    """One leader a term, equal logs, nothing committed lost, every token ended, and rest once the faults are over."""

    def test_random_faults(self) -> None:
        """J-31, J-69: the committed prefix never changes, through crashes, partitions and membership changes."""
        events = sum(run(seed) for seed in SEEDS)
        self.assertGreater(events, 1000 * len(SEEDS))
