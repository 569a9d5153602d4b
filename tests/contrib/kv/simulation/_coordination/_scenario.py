"""The scenario of the store, with clients of leases, watches and locks in about a third of the runs."""

from __future__ import annotations

from random import Random

import attrs

from zlayer_consensus.contrib.kv import MIN_TTL
from zlayer_consensus.contrib.kv._simulation._scenario import StoreScenario
from zlayer_consensus.testing.simulation import Scenario
from zlayer_consensus.testing.simulation._plans._plan import Plan

from ._coordination import Coordination


class CoordinationScenario(StoreScenario):
    """The key-value store, with :class:`Coordination` as its further clients."""

    def plan(self, seed: int) -> Plan:
        """Draw a plan, and whether clients use leases, watches and locks in it.

        A run has to outlast a lease, and accept their commands. The client library retries at fixed intervals, which
        would fill a run with very long timeouts, as would a snapshot after each of the additional entries.
        """
        plan = super().plan(seed)
        knobs, config = plan.knobs, plan.knobs.config
        fits = knobs.duration > 1.5 * MIN_TTL and config.election_timeout_min <= 2 and config.max_proposal_bytes >= 1000
        if not fits or Random(f"{seed} use of coordination").random() > 0.8:
            return plan
        config = attrs.evolve(
            config,
            snapshot_logs_since_last=max(10, config.snapshot_logs_since_last),
            snapshot_bytes_since_last=max(4000, config.snapshot_bytes_since_last),
        )
        return plan.evolve(knobs=attrs.evolve(knobs, config=config, further_clients=True))

    def for_plan(self, plan: Plan) -> Scenario:
        """For a run with further clients, return a store with a short history, which watches can fall behind."""
        if not plan.knobs.further_clients:
            return self
        scenario = StoreScenario(history_changes=Random(f"{plan.seed} history").choice((3, 10, 30, 1000)))
        scenario.model, scenario.further_clients = self.model, Coordination
        return scenario
