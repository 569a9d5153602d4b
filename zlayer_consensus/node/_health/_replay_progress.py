"""Logs how far a node has come with the entries that its log had at its start. Applying them can take minutes."""

from __future__ import annotations

from typing import Final

from ...raft import RaftCore
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._state._applied import AppliedState

_INTERVAL_SECONDS: Final = 5.0


class ReplayProgress(Part):
    """Logs a line at intervals while committed entries of that log wait to be applied."""

    def __init__(self, node: NodeContext, core: RaftCore, state: AppliedState) -> None:
        super().__init__(node)
        self._core = core
        self._state = state
        self._last_at_start = core.last.index
        """The commit index on disk may be far lower, so the replay often begins only when there is a leader."""
        self._timer = Timer(node.clock, self._check)

    def start(self) -> None:
        """Check after an interval, unless the replay is over."""
        if self._state.index < self._last_at_start:
            self._timer.start(_INTERVAL_SECONDS)

    def _check(self) -> None:
        self._last_at_start = min(self._last_at_start, self._core.last.index)  # a leader may have truncated the log
        goal = min(self._last_at_start, self._core.commit_index)
        if self._state.index < goal:
            text = "node {node} is still replaying its log: it has applied entry {index:,} of {goal:,}"
            self._log.info(text, node=self._me.node_id, index=self._state.index, goal=goal)
        self.start()
