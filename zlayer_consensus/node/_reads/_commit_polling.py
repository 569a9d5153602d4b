"""Lets a follower with live queries learn of a commit at once.

The leader announces a commit with its next entries, and otherwise only after a quarter of a heartbeat interval. The
reply to a read index has the commit index, too.
"""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from typing import Final

from ...errors import DeadlineExceeded, NotLeader, Overloaded
from ...raft import RaftCore, Role
from .._base._context import NodeContext, Part
from ._read_index import ReadQueue

_DELAYS: Final = (0.001, 0.002, 0.004, 0.008, 0.016)
"""The pause before each check, in seconds. The first pause gives the leader time to commit. Under load, its next
entries announce the commit meanwhile, so that no request is needed."""


class CommitPolling(Part):
    """Asks for a read index while this follower has entries that are not known to be committed."""

    def __init__(self, node: NodeContext, core: RaftCore, reads: ReadQueue) -> None:
        super().__init__(node)
        self._core = core
        self._reads = reads
        self._delays: deque[float] = deque()
        self._is_running = False

    def start(self) -> None:
        """Start polling, or begin again with the shortest pause. Call this after entries were written to the log."""
        if self._core.role is not Role.LEADER and self._lifecycle.running:
            self._delays = deque(_DELAYS)
            if not self._is_running:
                self._is_running = True
                _ = self._lifecycle.background(self._run, "asking for the commit index")

    async def _run(self) -> None:
        core = self._core
        while self._delays:
            last_index = core.last.index
            if core.commit_index >= last_index:
                break

            await self._lifecycle.sleep(self._delays.popleft())
            if core.commit_index < last_index:
                with suppress(NotLeader, DeadlineExceeded, Overloaded):
                    await self._reads.submit(None, None, forward=True)
        self._is_running = False
