"""The status that members report to each other, for ``/v1/cluster`` and the web page."""

from __future__ import annotations

from collections.abc import Callable
from typing import Final

from twisted.internet.defer import Deferred, succeed

from ...network import MAX_FOLLOWERS, FollowerStatus, StatusReply, StatusRequest
from .._context import NodeContext, Part
from .._events import one_line
from .._metrics import Metrics
from ..members._peers import Peers

_TIMEOUT: Final = 2.0
"""Seconds to wait for the status of a member."""


class StatusReports(Part):
    """Reports this node's status, and requests that of other members.

    :param metrics: returns the node's metrics.
    """

    def __init__(self, node: NodeContext, peers: Peers, metrics: Callable[[], Metrics]) -> None:
        super().__init__(node)
        self._peers = peers
        self._metrics = metrics

    def ask(self, node_id: int, since_ms: int) -> Deferred[StatusReply]:
        """Ask a member, which may be this node; see :meth:`ConsensusNode.ask_status`."""
        request = StatusRequest(since_ms)
        if node_id == self._me.node_id:
            return succeed(self.reply(request))
        return self._peers.call(node_id, request, _TIMEOUT)  # type: ignore[return-value]  # the codec checks the type

    def reply(self, request: StatusRequest) -> StatusReply:
        """Return this node's status."""
        now = self._metrics()
        followers = sorted(now.replication.items())[:MAX_FOLLOWERS]
        failing = "; ".join(f"{name} fails: {problem}" for name, problem in now.failing_tasks.items())
        alarm = now.digest.alarm if now.digest else ""
        return StatusReply(
            role=now.role,
            term=now.term,
            leader_id=now.leader_id or 0,
            purged=now.purged,
            snapshot=now.snapshot.index if now.snapshot else 0,
            last_applied=now.last_applied,
            commit_index=now.commit_index,
            last=now.last.index,
            problem=one_line(now.not_ready or alarm or now.snapshot_problem or failing),
            full=now.full,
            free_bytes=now.free_bytes or 0,
            needed_bytes=now.needed_bytes,
            writes=now.writes,
            write_us=round(now.write_seconds * 1_000_000),
            stall_ms=round(now.loop.longest_recent * 1000) if now.loop else 0,
            followers=tuple(FollowerStatus(peer, each.match_index, each.state) for peer, each in followers),
            events=self._node.events.since(request.since_ms),
            application_version=now.understands.application,
        )
