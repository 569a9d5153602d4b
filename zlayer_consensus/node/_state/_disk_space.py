"""Disk space: notices in time that it runs out, and frees as much as possible (S-10, S-11).

The node checks its disk once a second, and whenever much was written::

              space is short                 still short after reclaiming
    enough  ----------------->  reclaiming  ----------------------------->  full
      ^                             |                                        |
      |            enough           |              enough for 5 s            |
      +-----------------------------+----------------------------------------+

*Short*: less is free than ``low_space_bytes``, the log's next segment, and what the next snapshot needs beyond the room
that is held for it; or a leader's snapshot waits for room, without which no later entry can be taken. The rule does
not depend on the past, so a restart changes nothing.

*Reclaiming* removes all snapshots but the newest, and purges the log up to that one. The newest entries stay: a member
whose disk was full a moment ago lacks them, and has no room for a snapshot instead.

*Full*: the core hands over leadership if it can, and accepts only commands that free space. Reclaiming is repeated
every second, and a snapshot is taken whenever it could be smaller than the last one. So deletions soon free space.

:meth:`ILogStore.space <zlayer_consensus.storage.ILogStore.space>` compares what is free with what should be.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable

from twisted.python.failure import Failure

from ..._util.backoff import backoff
from ...errors import ConsensusError, OutOfSpace
from ...raft import RaftCore
from ...storage import DiskSpace, ILogStore, IStateMachineStore, Manifest
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._driver import Driver
from ._applied import AppliedState

RESERVE_BATCH_BYTES = 4 << 10
"""The size at which a batch is complete while the disks are full. It must fit into the rest of the log's reserve."""
SPACE_RETRY_SECONDS = 0.01
"""How long proposals wait at a time while the log has almost no space (S-10)."""
_CHECK_INTERVAL = 1.0
"""Seconds between two checks."""
_RECOVERY_SECONDS = 5.0
"""Seconds of enough space after which a full disk no longer counts as full, so that the state does not flap."""
_SNAPSHOT_FROM, _SNAPSHOT_TO = 2.0, 30.0
"""Seconds between two attempts to take a snapshot on a full disk; each that fails doubles them."""
_OTHERS_TO = 300.0
"""The same for snapshots that a leader takes for members with full disks. They may still be too large for them."""
_LOW_SPACE_DIVISOR, _PENDING_DIVISOR = 8, 16
"""On small file systems, ``low_space_bytes`` and ``snapshot_bytes_since_last`` are limited to an eighth of the total
size, and ``max_pending_bytes`` to a sixteenth."""
_SNAPSHOT_FILES = 32 << 10
"""Bytes that the files of a snapshot take in addition to their contents."""
_CHECK_DIVISOR = 8
"""The disk is measured whenever this part of ``low_space_bytes`` was added to the log."""
_KEPT_DIVISOR = 2
"""The newest entries, up to this part of ``low_space_bytes``, stay in the log even if a snapshot covers them."""
_TRAILING_DIVISOR = 4
"""The log keeps this part of a large snapshot's size. Replaying a byte costs more than installing one."""
_LOG_DIVISOR = 2
"""A snapshot leaves this part of ``low_space_bytes`` to the log, for entries under way. If less than twice as much is
free, it leaves half of it, because without a snapshot nothing in the log could ever be purged."""


class _Attempts:
    """When to try again: after a pause that doubles with each attempt.

    :param longest: seconds.
    """

    def __init__(self, longest: float) -> None:
        self._longest = longest
        self.start_over()

    def start_over(self) -> None:
        """Try at once, and then after the shortest pause."""
        self._at = 0.0
        self.shorten()

    def shorten(self) -> None:
        """Let the shortest pause follow the next attempt."""
        self._pauses = backoff(_SNAPSHOT_FROM, self._longest)

    def is_due(self, now: float) -> bool:
        return now >= self._at

    def started(self, now: float) -> None:
        self._at = now + next(self._pauses)


class DiskSpaceMonitor(Part):
    """Watches the disk, and reserves room for the next snapshot, so that other programs cannot take it.

    :param start_snapshot: starts a snapshot, unless one is under way.
    :param snapshot_under_way: returns whether a snapshot is under way.
    :param waits_for_room: returns the missing bytes of a leader's snapshot that does not fit; 0 if none waits.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        log_store: ILogStore,
        store: IStateMachineStore,
        applied: AppliedState,
        *,
        start_snapshot: Callable[[], object],
        snapshot_under_way: Callable[[], bool],
        waits_for_room: Callable[[], int],
    ) -> None:
        super().__init__(node)
        config = node.config
        self._core = core
        self._driver = driver
        self._log_store = log_store
        self._store = store
        self._applied = applied
        self._start_snapshot = start_snapshot
        self._snapshot_under_way = snapshot_under_way
        self._waits_for_room = waits_for_room
        self.full = False
        """Whether the disk is full."""
        self._short_at = 0.0
        """When space was short last."""
        self._may_reclaim = True
        """Reclaiming is tried once between two regular checks."""
        # Results of the last check.
        self.measurements = 0
        """How often the disk was measured."""
        self.free: int | None = None
        """Bytes that are free; None before the first check."""
        self.needed = 0
        """Bytes that must be free for the disk not to be full."""
        self.spare: int | None = None
        """Bytes that were free beyond those, at the last check without a snapshot under way."""
        self._segments: tuple[tuple[int, int], ...] = ()
        self._low = config.low_space_bytes
        self.log_due = config.snapshot_bytes_since_last
        """Bytes of log after which a snapshot is due."""
        self.most_pending = config.max_pending_bytes
        """Bytes of proposals that may wait."""
        # Work under way.
        self._next_check = Timer(node.clock, self._check_again)
        self._checking = self._reserving = False
        self._bytes_at_check = 0
        """Bytes that were applied at the last check."""
        self._marks: deque[tuple[int, int]] = deque()
        """Pairs of applied index and applied bytes. The newest entries, which are kept, begin at the first pair."""
        self._own_snapshots = _Attempts(_SNAPSHOT_TO)
        self._snapshots_for_others = _Attempts(_OTHERS_TO)
        self._fits = True
        """Whether there was room for the last snapshot."""
        self._covered = 0
        """How many of the applied bytes the newest snapshot covers."""

    # Questions from other parts.

    @property
    def missing_bytes(self) -> int:
        """Bytes that must become free on a full disk."""
        return max(0, self.needed - (self.free or 0)) if self.full else 0

    @property
    def writes_must_wait(self) -> bool:
        """Whether writes to the log should wait, because a snapshot is about to make room in it."""
        return self._log_store.needs_purge and (self._snapshot_under_way() or self._is_urgent())

    def refusal(self) -> OutOfSpace | None:
        """Return the error for proposals that do not free space, if full disks keep this leader from appending them."""
        members = self._core.full_members
        return OutOfSpace(members, self.missing_bytes) if members else None

    @property
    def holds_proposals_back(self) -> bool:
        """Whether even the proposals that free space have to wait.

        They are written and committed one batch at a time, so that a shrinking reserve is noticed before it is used
        up, and a snapshot can free what it holds.
        """
        core = self._core
        if not core.full_members:
            return False
        return self.writes_must_wait or min(core.durable, core.commit_index) < core.last.index

    def keep_after(self, snapshot: Manifest, replay_from: int | None) -> int:
        """Return the index after which the log stays, although a new snapshot covers it.

        A member that was away then needs no large snapshot, and a replay can start from the older snapshot. A log that
        reports no segments, such as one in memory, keeps nothing for that.

        :param replay_from: the index of the older snapshot, or 0 if there is none; None if nobody can replay the log.
        """
        config, after = self._config, snapshot.point.last.index
        has_no_segments = self.free is not None and not self._segments
        if self.full or self._is_short() or has_no_segments or not config.max_in_snapshot_log_to_keep:
            return after
        if replay_from is not None:
            after = max(replay_from, self._before_newest(self.log_due))
        if snapshot.size >= config.large_snapshot_bytes:
            after = min(after, self._before_newest(min(snapshot.size // _TRAILING_DIVISOR, self.log_due)))
        return after

    def _before_newest(self, size: int) -> int:
        """Return the index before the newest segments that have this many bytes; 0 if fewer have been measured."""
        for first, segment_size in reversed(self._segments):
            size -= segment_size
            if size <= 0:
                return first - 1
        return 0

    def reserved_for_log(self) -> int:
        """Return how many bytes a new snapshot must leave to the log."""
        least = self._low // _LOG_DIVISOR
        return least if self.free is None else min(least, self.free // 2)

    def room_for_snapshot(self, kept: int = 0) -> int:
        """Return how many bytes of a snapshot may be written before the disk is measured again.

        :param kept: bytes that must stay free.
        """
        return 1 << 60 if self.free is None else self.free + self._store.reserved_bytes - kept

    # Events in other parts.

    def entries_applied(self) -> None:
        """Check the disk if much was applied since the last check."""
        low, marks, size = self._low, self._marks, self._applied.bytes
        if not marks or size - marks[-1][1] > low // (_CHECK_DIVISOR * _KEPT_DIVISOR):
            marks.append((self._applied.index, size))
        while len(marks) > 1 and size - marks[1][1] >= low // _KEPT_DIVISOR:
            marks.popleft()
        if size - self._bytes_at_check >= low // _CHECK_DIVISOR:
            self.check()

    def log_written(self) -> None:
        """Check the disk if the log store has become full, or its reserve runs out."""
        if self._log_store.full and (self._log_store.needs_purge or not self.full):
            self.check()

    def snapshot_ended(self, covered: int | None = None, *, failed: bool = False) -> None:
        """Record that a snapshot was published, or that an attempt has ended without one.

        :param covered: how many of the applied bytes the published snapshot covers.
        :param failed: whether there was no room for it. No write waits for the next attempt then.
        """
        if covered is not None:  # another one may follow soon
            self._covered = covered
            self._own_snapshots.shorten()
            self._fits = self._may_reclaim = True
        elif failed:
            self._fits = False
        if self.full and self._next_check.active():
            self._next_check.start(0)  # the log is purged by now, and others may need the freed space

    # Checks.

    def check(self) -> None:
        """Check the disk now: measure its free space, and act on the result."""
        if self._checking or self._lifecycle.over:
            return
        self._next_check.cancel()
        self._checking = True
        self._bytes_at_check = self._applied.bytes
        _ = self._log_store.space(self._target()).addCallback(self._seen).addErrback(self._failed)

    async def measure(self) -> None:
        """Measure the free space. The next check acts on the result."""
        self._measured(await self._log_store.space(self._target()))

    def _target(self) -> int:
        """Return how many bytes should be free: for writes until the next check, and to complete the reserve."""
        if self.free is None:
            return 0  # the size of the file system is not known yet
        if self._snapshot_under_way() and not self.full:
            return self._low // _LOG_DIVISOR  # a snapshot that is being written leaves that much, and frees more
        return max(self._low // 2, self._low + self._next_snapshot() - self._store.reserved_bytes)

    def _next_snapshot(self) -> int:
        """Return how many bytes another snapshot takes, or somewhat more."""
        newest = self._store.newest()
        size = newest.size if newest is not None else 0
        return size + self._applied.bytes - self._covered

    def _measured(self, space: DiskSpace) -> None:
        config = self._config
        self._low = min(config.low_space_bytes, space.total // _LOW_SPACE_DIVISOR)
        self.log_due = min(config.snapshot_bytes_since_last, space.total // _LOW_SPACE_DIVISOR)
        self.most_pending = min(
            config.max_pending_bytes, max(space.total // _PENDING_DIVISOR, config.max_proposal_bytes)
        )
        self.free, self.needed, self._segments = space.free, space.needed, space.segments
        self.measurements += 1
        waiting = self._waits_for_room()
        if waiting:
            self.needed = max(self.needed, waiting - self._store.reserved_bytes)
        if not self._snapshot_under_way():
            self.spare = self.free - self.needed

    def _failed(self, failure: Failure) -> None:
        self._checking = False
        if not failure.check(ConsensusError):
            self._log.failure("Checking the disk failed", failure)
        self._lifecycle.fail_with(failure)

    def _seen(self, space: DiskSpace) -> None:
        self._checking = False
        if self._lifecycle.over:
            return
        first = self.free is None
        self._measured(space)
        if first:
            self.check()
            return
        short = self._is_short()
        if short and self._may_reclaim:
            self._reclaim()
            return
        self._reserve_room()
        self._may_reclaim = not short
        self._next_check.start(_CHECK_INTERVAL)  # first: the steps below may check again
        now = self._clock.seconds()
        if short:
            self._short_at = now
            if not self.full:
                self._become_full()
            self._take_smaller_snapshot(now)
            return
        if self.full and now >= self._short_at + _RECOVERY_SECONDS:
            self._has_space_again()
        if not self.full:
            self._take_snapshot_for_others(now)

    def _check_again(self) -> None:
        self._may_reclaim = True
        self.check()

    def _is_short(self) -> bool:
        return self._log_store.full or self._waits_for_room() > 0

    # The changes of state.

    def _reclaim(self) -> None:
        """Free what can be freed without losing anything, and check again."""
        self._may_reclaim, self._checking = False, True
        newest = self._store.newest()
        if newest is not None:
            upto = newest.point.last.index
            if self._marks and not self._log_store.needs_purge:
                kept_from, size = self._marks[0]
                # The newest entries stay, unless purging them is enough for a full disk.
                if not self.full or self.missing_bytes > self._applied.bytes - size:
                    upto = min(upto, kept_from)
            # What stays only because the snapshot is large must not make the disk full.
            upto = max(upto, newest.point.last.index - self._config.max_in_snapshot_log_to_keep)
            self._driver.purge(upto, needs_space=True)

        def reclaimed(_: None) -> None:
            self._checking = False
            self.check()

        _ = self._store.reclaim().addCallbacks(reclaimed, self._failed)

    def _become_full(self) -> None:
        self.full = True
        self._own_snapshots.start_over()
        self._driver.disk_full(True)

    def _has_space_again(self) -> None:
        self.full = False
        self._own_snapshots.start_over()
        self._driver.disk_full(False)

    # Snapshots, and the room for them.

    def _reserve_room(self) -> None:
        """Reserve room for another snapshot, and for writes until the next check.

        While there is enough space, the reserve is only roughly right, and rarely changes. On a full disk it is exact.
        """
        if self._reserving or self._snapshot_under_way():
            return
        low, held_before = self._low, self._store.reserved_bytes
        size = self._next_snapshot() + _SNAPSHOT_FILES
        if not self.full:
            size += min(low // _CHECK_DIVISOR, self._applied.bytes)
            more = size + size // 4
            if (self.free or 0) + held_before - more >= 2 * low:
                if size <= held_before <= 2 * more:
                    return
                size = more
        if size == held_before:
            return
        self._reserving = True

        def done(_: None) -> None:
            self._reserving = False
            if self.free is not None:
                self.free = max(0, self.free - self._store.reserved_bytes + held_before)

        _ = self._store.reserve_space(size, low // _LOG_DIVISOR).addCallbacks(done, self._failed)

    def _take_smaller_snapshot(self, now: float) -> None:
        """Take a snapshot if it could be smaller than the last one. Then that one and more of the log can be removed.

        If the log needs that urgently, there is no pause between two snapshots.
        """
        if self._is_urgent() or (self._own_snapshots.is_due(now) and self._may_be_smaller()):
            self._own_snapshots.started(now)
            self._start_snapshot()

    def _is_urgent(self) -> bool:
        """Return whether the log needs a snapshot, and one can be taken that covers more than the newest."""
        return self._log_store.needs_purge and self._fits and self._may_be_smaller()

    def _may_be_smaller(self) -> bool:
        """Return whether a snapshot can be taken that could be smaller than the newest."""
        if not self._applied.index or self._snapshot_under_way() or self._config.snapshot_policy == "never":
            return False
        newest = self._store.newest()
        return newest is None or self._applied.index > newest.point.last.index

    def _take_snapshot_for_others(self, now: float) -> None:
        """Take a snapshot while members with full disks lack entries.

        They accept no entries, not even deletions, but may have room for a newer and smaller snapshot.
        """
        full = [peer.match_index for peer in self._core.progress().values() if peer.full]
        if not full:
            self._snapshots_for_others.start_over()
        elif min(full) < self._applied.index and self._snapshots_for_others.is_due(now) and self._may_be_smaller():
            self._snapshots_for_others.started(now)
            self._start_snapshot()
