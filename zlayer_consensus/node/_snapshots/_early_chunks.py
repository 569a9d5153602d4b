"""Puts the chunks of a leader's snapshot in order. Several are in flight, and they may overtake each other."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred

from ...errors import NodeStopped
from ...network import SnapshotChunk, SnapshotChunkReply
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from ._receiving import SnapshotReceiver


class _EarlyChunk(NamedTuple):
    """A chunk that has arrived early, and waits until the chunks before it are written."""

    sender: int
    chunk: SnapshotChunk
    reply: Deferred[SnapshotChunkReply]


class EarlyChunks(Part):
    """Passes chunks on to the receiver, and holds back those that it cannot write yet."""

    def __init__(self, node: NodeContext, receiver: SnapshotReceiver) -> None:
        super().__init__(node)
        self._receiver = receiver
        self._early: list[_EarlyChunk] = []
        self._early_timer: Timer | None = None

    def chunk(self, sender: int, chunk: SnapshotChunk) -> Deferred[SnapshotChunkReply]:
        """Handle one chunk of a transfer; see :class:`~zlayer_consensus.network.SnapshotChunkReply`."""
        if self._receiver.is_early(chunk) and self._can_queue(chunk):
            early = _EarlyChunk(sender, chunk, Deferred())
            self._early.append(early)
            if self._early_timer is None:
                self._schedule_release(0, self._release_next)
            return early.reply
        return self._receiver.chunk(sender, chunk).addBoth(self._handled)

    def _can_queue(self, chunk: SnapshotChunk) -> bool:
        """Return whether one more early chunk may wait.

        The limits are twice the sender's, because chunks that the sender has cancelled may still be waiting here.
        """
        if len(self._early) >= 2 * self._config.effective_inflight_appends:
            return False
        queued_bytes = sum(len(each.chunk.data) for each in self._early)
        return queued_bytes + len(chunk.data) <= 2 * self._config.max_inflight_bytes

    def _handled(self, result: Any) -> Any:
        self._schedule_release(0, self._release_next)
        return result

    def _schedule_release(self, seconds: float, release: Callable[[], None]) -> None:
        """Call ``release`` after ``seconds`` if any early chunks are waiting. This replaces any earlier schedule."""
        if self._early_timer is not None:
            self._early_timer.cancel()
        if self._early:
            self._early_timer = self._clock.callLater(seconds, release)
        else:
            self._early_timer = None

    def _release_next(self) -> None:
        """Handle the first waiting chunk whose turn has come, if there is one."""
        self._early_timer = None
        early = self._pop_writable()
        # The remaining chunks may wait for one that never arrives. Reply to them before the sender times out.
        self._schedule_release(self._config.bulk_timeout / 2, self._release_all)
        if early is not None:
            _ = self._receiver.chunk(early.sender, early.chunk).addBoth(self._handled).chainDeferred(early.reply)

    def _pop_writable(self) -> _EarlyChunk | None:
        for position, early in enumerate(self._early):
            if not self._receiver.is_early(early.chunk):
                return self._early.pop(position)
        return None

    def _release_all(self) -> None:
        """Handle all waiting chunks, even those that cannot be written yet, so that each gets a reply."""
        waiting = self._early
        self._early = []
        self._early_timer = None
        for early in waiting:
            _ = self._receiver.chunk(early.sender, early.chunk).chainDeferred(early.reply)

    def stop(self) -> None:
        """Refuse the chunks that wait."""
        waiting = self._early
        self._early = []
        for early in waiting:
            early.reply.errback(NodeStopped(self._lifecycle.cause))
