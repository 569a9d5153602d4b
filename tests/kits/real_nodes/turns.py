"""Judges a cluster with a steady leader as if it had the default timeouts.

Long timeouts keep a busy machine from causing an election, but they also hide a node that blocks its own event loop.
The processor time of a turn shows that, and does not grow when the machine is busy.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

from tests.kits.system import ClusterFailed
from zlayer_consensus import ConsensusConfig

_DEFAULTS = ConsensusConfig()
_UNMEASURED_SECONDS = 0.25
"""A node does not count this much of a turn that follows an idle time."""
LONGEST_TURN = (_DEFAULTS.election_timeout_min_ms - _DEFAULTS.heartbeat_interval_ms) / 1000 - _UNMEASURED_SECONDS
"""The most seconds that a node may report for a turn. With the default timeouts, more can cause an election."""


def check_turns(status: Mapping[str, Any]) -> None:
    """Check the longest turn since a node's start, in the JSON of its status.

    :raises ClusterFailed: if it took too much processor time.
    """
    seconds = status["loop"]["longest_work"]
    if seconds > LONGEST_TURN:
        raise ClusterFailed(f"node {status['id']} has computed for {seconds:.1f} s in one turn of its event loop")
