"""The plans in which programs get work done, and in which leases promise something."""

from __future__ import annotations

from collections.abc import Callable
from itertools import count
from random import Random
from typing import Final

import attrs

from ._plan import Knobs, Plan

DRIFT: Final = 0.04
"""How much faster or slower than real time a clock may be. With the slowest holder and the fastest leader, 2.4 % of the
time to live are left between the loss of a lease and its end."""
_LEAPS: Final = ("idle", "suspend")
"""The faults that let a leader count time which has not passed for the holders. No lease is safe from that."""
_STRETCH: Final = 2
"""A run lasts so many times as long as in other scenarios, with the same faults, so that it outlasts several leases."""


def plan_for_programs(seed: int, draw: Callable[[int], Plan]) -> Plan:
    """Draw plans until one suits programs, and keep its clocks within the rates that leases allow for."""
    random = Random(f"{seed} plans")
    plan = next(filter(_suits_programs, (draw(random.getrandbits(32)) for _ in count())))

    knobs = attrs.evolve(
        _with_quick_snapshots(plan.knobs),
        duration=_STRETCH * plan.knobs.duration,
        drift=DRIFT,
        clients=1,
        trial="",
    )
    faults = [attrs.evolve(fault, at=_STRETCH * fault.at) for fault in plan.faults if fault.kind not in _LEAPS]
    return Plan(seed, knobs, tuple(faults))


def _suits_programs(plan: Plan) -> bool:
    """Return whether workers can get jobs done between the faults of a plan.

    Clients and holders retry at fixed intervals, which suit only timeouts near the default ones.
    """
    config = plan.knobs.config
    has_long_timeouts = 0.5 <= config.election_timeout_min <= 2
    has_sessions = config.max_sessions > 100 and config.session_ttl_ms > 1000
    accepts_commands = config.max_proposal_bytes >= 1000 and config.max_pending_proposals > 100
    return has_long_timeouts and has_sessions and accepts_commands and config.forward_proposals


def _with_quick_snapshots(knobs: Knobs) -> Knobs:
    """Return the settings without tiny chunks and constant snapshots, which would fill a run."""
    config = attrs.evolve(
        knobs.config,
        snapshot_logs_since_last=max(30, knobs.config.snapshot_logs_since_last),
        snapshot_bytes_since_last=256 << 20,
        _snapshot_chunk_bytes=max(300, knobs.config.snapshot_chunk_bytes),
    )
    part_bytes = max(500, knobs.part_bytes)
    return attrs.evolve(knobs, config=config, part_bytes=part_bytes, buffer_bytes=max(300, knobs.buffer_bytes))
