"""The measurements of the last five minutes, with which the web page starts its plots."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from ....network import Event
from ....node import ConsensusNode
from ....status import Status

NO_EVENTS: Final = 1 << 62
"""A time that no event reaches, in milliseconds."""
_INTERVAL: Final = 2.0
"""Seconds between samples."""
_SAMPLES: Final = 150


def record_history(node: ConsensusNode, clock: Any) -> deque[dict[str, Any]]:
    """Sample the leader's status until the node stops, and return the latest samples, which are updated in place.

    Only the leader can measure latency and lag. Every member keeps the samples, so that they outlive the leader.
    """
    samples: deque[dict[str, Any]] = deque(maxlen=_SAMPLES)

    def sample() -> None:
        leader_id = node.metrics().leader_id
        if leader_id is None:
            add(None)
        else:  # a leader that does not respond is reported elsewhere
            _ = node.serving.ask_status(leader_id, NO_EVENTS).addCallbacks(add, lambda _: add(None))

    def add(reply: tuple[Status, tuple[Event, ...]] | None) -> None:
        measured = {}
        if reply is not None:
            status, _ = reply
            if status.role == "leader":
                measured = _measurements(status)
        samples.append({"seconds": round(clock.seconds(), 3), **measured})

    node.repeat("sampling the leader's status", sample, _INTERVAL)
    return samples


def _measurements(leader: Status) -> dict[str, Any]:
    lags = []
    for node_id, peer in leader.replication.items():
        # A new leader does not know the lag of a member that has not responded to it.
        is_known = peer.match_index or peer.state == "snapshot"
        lags.append((node_id, peer.lag if is_known else None))
    return {"term": leader.term, "commit_index": leader.commit_index, "writes": leader.writes.counts, "lags": lags}
