"""A leader whose machine is suspended during a batch. Its clock then says that the batch has taken hours."""

from __future__ import annotations

from dataclasses import dataclass

from tests.contrib.kits.simulated_nodes.classes import ClassTestCase, spend
from zlayer_consensus.contrib import replicated


@dataclass
class Bell(replicated.Replicated):
    rings: int = 0

    @replicated.command
    def ring(self) -> None:
        spend(0.5)
        self.rings += 1

    @replicated.command
    def ring_later(self) -> None:
        self.timers.set(Bell.ring(), after=1)

    @replicated.query
    def count(self) -> int:
        return self.rings


class SuspensionTests(ClassTestCase):
    def test_timers_go_on_after_a_suspension_during_a_timer(self) -> None:
        """Timers rest for as long as their last batch has taken, if commands have waited for it."""
        leader = self.start(Bell, 1)
        self.propose(Bell.ring_later())
        self.cluster.run(1.1)  # the timer is running
        waiting = leader.propose(Bell.ring_later(), timeout=20_000)
        self.cluster.run(0.1)
        self.cluster.clock.advance(10_000)
        self.cluster.result(waiting)
        before = self.query(Bell.count())

        self.cluster.run(120, step=0.5)
        self.assertGreater(self.query(Bell.count()), before)
