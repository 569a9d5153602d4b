"""Asks for the snapshots that may free space: while this node's disk is full, or that of another member."""

from __future__ import annotations

from ..._util.backoff import backoff
from ...raft import RaftCore
from ...storage import ILogStore, IStateMachineStore
from .._base._context import NodeContext, Part
from .._base._signal import Signal
from ._applied import AppliedState

_SNAPSHOT_FROM = 2.0
"""The minimum backoff, in seconds, between attempts to take a snapshot while the disk is full. The backoff doubles with
each attempt, and returns to its minimum after a successful snapshot."""
_SNAPSHOT_TO = 30.0
"""The maximum of that backoff."""
_SNAPSHOT_FOR_OTHERS_TO = 300.0
"""The maximum backoff, in seconds, between the snapshots that a leader takes for lagging members with full disks. The
leader takes them because a newer snapshot may be small enough to fit on those disks. This backoff grows even after a
successful snapshot, because that snapshot may still be too large."""


class _Attempts:
    """Schedules attempts to take a snapshot, with exponential backoff.

    :param longest: the maximum pause between two attempts, in seconds.
    """

    def __init__(self, longest: float) -> None:
        self._longest = longest
        self.start_over()

    def start_over(self) -> None:
        """Restart the backoff: the next attempt is due immediately, and the pause returns to its minimum."""
        self._at = 0.0
        self.shorten()

    def shorten(self) -> None:
        """Reset the backoff to its minimum, but do not reschedule the next attempt."""
        self._pauses = backoff(_SNAPSHOT_FROM, self._longest)

    def is_due(self, now: float) -> bool:
        return now >= self._at

    def started(self, now: float) -> None:
        self._at = now + next(self._pauses)


class SnapshotsForSpace(Part):
    """Decides when a full disk is worth another snapshot."""

    def __init__(
        self, node: NodeContext, core: RaftCore, log_store: ILogStore, store: IStateMachineStore, applied: AppliedState
    ) -> None:
        super().__init__(node)
        self._core = core
        self._log_store = log_store
        self._store = store
        self._applied = applied
        self.wanted = Signal[()]()
        """A new snapshot could free space, here or at another member."""
        self.under_way = False
        """Whether this node is taking a snapshot. ``SnapshotBuilder`` keeps this up to date."""
        self._own_snapshots = _Attempts(_SNAPSHOT_TO)
        self._snapshots_for_others = _Attempts(_SNAPSHOT_FOR_OTHERS_TO)
        self._expects_success = True
        """Whether the next snapshot is expected to succeed. False if the last attempt has failed, usually for lack of
        space."""

    def start_over(self) -> None:
        """Allow the next attempt at once, because the disk has become full, or has space again."""
        self._own_snapshots.start_over()

    def succeeded(self) -> None:
        """Note that a snapshot was stored. The next one may follow soon."""
        self._own_snapshots.shorten()
        self._expects_success = True

    def failed(self) -> None:
        """Note that a snapshot has failed. The next one may fail, too."""
        self._expects_success = False

    def take_smaller(self, now: float) -> None:
        """While the disk is full, take a new snapshot if entries were applied since the newest one.

        These entries may have deleted data, which makes the new snapshot smaller. The old snapshot and more of the log
        can then be removed. There is a pause between two attempts, unless the log's reserve is running out.
        """
        if self.is_urgent() or (self._own_snapshots.is_due(now) and self._may_be_smaller()):
            self._own_snapshots.started(now)
            self.wanted.send()

    def is_urgent(self) -> bool:
        """Return whether a snapshot should be taken at once, because the log's reserve is running out.

        The result is False if no newer snapshot can be taken now, or if the last attempt has failed.
        """
        return self._log_store.needs_purge and self._expects_success and self._may_be_smaller()

    def _may_be_smaller(self) -> bool:
        """Return whether a snapshot can start now, and would cover entries that the newest snapshot does not.

        Without new entries, no data can have been deleted, so a new snapshot could not be smaller.
        """
        if not self._applied.index or self.under_way or self._config.snapshot_policy == "never":
            return False
        newest = self._store.newest()
        return newest is None or self._applied.index > newest.point.last.index

    def take_for_others(self, now: float) -> None:
        """As the leader, take a snapshot from time to time while another member has a full disk and lacks entries.

        Such a member cannot store the entries that it lacks, not even those that delete data. But those deletions may
        make a new snapshot small enough to fit on the member's disk.
        """
        match_indexes = [peer.match_index for peer in self._core.progress().values() if peer.full]
        if not match_indexes:
            self._snapshots_for_others.start_over()
            return

        lacks_entries = min(match_indexes) < self._applied.index
        if lacks_entries and self._snapshots_for_others.is_due(now) and self._may_be_smaller():
            self._snapshots_for_others.started(now)
            self.wanted.send()
