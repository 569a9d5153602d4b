"""The measurements of the last five minutes, with which the web page starts its plots."""

from __future__ import annotations

from collections import deque
from typing import Any, Final

from twisted.internet.defer import Deferred

from ....node import ConsensusNode
from ....status import Status

NO_EVENTS: Final = 1 << 62
"""A time that no event reaches, in milliseconds."""
_INTERVAL: Final = 2.0
"""Seconds between samples."""
_SAMPLES: Final = 150
_SILENCE: Final = 5.0
"""A follower is not asked for its status if it has not responded to the leader for this many seconds."""


def record_history(node: ConsensusNode, clock: Any) -> deque[dict[str, Any]]:
    """Sample the leader's status until the node stops, and return the latest samples, which are updated in place.

    Only the leader can measure latency and lag. Every member keeps the samples, so that they outlive the leader.
    """
    recorder = _Recorder(node, clock)
    node.repeat("sampling the leader's status", recorder.sample, _INTERVAL)
    return recorder.samples


class _Recorder:
    """Takes the samples. A member that does not respond is reported elsewhere."""

    def __init__(self, node: ConsensusNode, clock: Any) -> None:
        self.samples: deque[dict[str, Any]] = deque(maxlen=_SAMPLES)
        self._node = node
        self._clock = clock
        self._applied: dict[int, int] = {}
        """What each follower that responds has last applied, so that an idle one need not be asked again."""

    def sample(self) -> None:
        """Add a sample, as soon as the leader has replied."""
        leader_id = self._node.metrics().leader_id
        if leader_id is None:
            self._add(None)
        else:
            _ = self._ask(leader_id).addCallback(self._add)

    def _ask(self, node_id: int) -> Deferred[Status | None]:
        asked = self._node.serving.ask_status(node_id, NO_EVENTS)
        return asked.addCallbacks(lambda reply: reply[0], lambda _: None)

    def _add(self, leader: Status | None) -> None:
        sample: dict[str, Any] = {"seconds": round(self._clock.seconds(), 3)}
        self.samples.append(sample)
        # Until a leader has committed an entry of its term, its commit index may be far behind.
        if leader is None or not leader.leads:
            self._applied = {}
            return

        sample["term"] = leader.term
        sample["commit_index"] = leader.commit_index
        sample["writes"] = leader.writes.counts
        sample["lags"] = self._lags(leader)

    def _lags(self, leader: Status) -> list[list[int | None]]:
        """Return the id of each follower, with the entries that it lacks or has not applied; None if that is unknown.

        Only a follower knows what it has applied, so its reply raises the number later.
        """
        peers = leader.replication
        self._applied = {each: self._applied.get(each, 0) for each in peers if peers[each].responded_within(_SILENCE)}

        lags = []
        for node_id, peer in peers.items():
            # A new leader does not know the lag of a member that has not responded to it.
            is_known = peer.match_index or peer.state == "snapshot"
            lag: list[Any] = [node_id, peer.lag if is_known else None]
            lags.append(lag)

            may_be_behind = node_id in self._applied and self._applied[node_id] < leader.commit_index
            if is_known and may_be_behind:
                _ = self._ask(node_id).addCallback(self._count_unapplied, lag, leader.commit_index)
        return lags

    def _count_unapplied(self, follower: Status | None, lag: list[int], commit_index: int) -> None:
        if follower is not None:
            node_id, lacking = lag
            self._applied[node_id] = follower.last_applied
            lag[1] = max(lacking, commit_index - follower.last_applied)
