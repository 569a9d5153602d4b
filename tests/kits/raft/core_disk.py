"""The disk of a core: writes in progress, and the log that would survive a crash."""

from __future__ import annotations

from collections.abc import Sequence
from itertools import groupby

from zlayer_consensus.raft import (
    NO_LOG,
    Entry,
    EntryKind,
    HardState,
    LogId,
    LogRead,
    LogWrite,
    Persist,
    RecoveredState,
    SnapshotPoint,
)

__all__ = ["Disk", "Image", "recovered_state"]

_FRESH = HardState()


def recovered_state(
    hard_state: HardState,
    entries: Sequence[Entry],
    *,
    purged: LogId = NO_LOG,
    configs: Sequence[Entry] | None = None,
    tail: Sequence[Entry] = (),
    snapshot: SnapshotPoint | None = None,
    applied: int = 0,
) -> RecoveredState:
    """Return what a node recovers from a log.

    :param configs: the CONFIG entries to report; by default all of those in ``entries``.
    """
    return RecoveredState(
        hard_state=hard_state,
        purged=purged,
        last=entries[-1].id if entries else purged,
        terms=tuple((next(run).index, term) for term, run in groupby(entries, lambda entry: entry.term)),
        configs=tuple(e for e in entries if e.kind == EntryKind.CONFIG) if configs is None else tuple(configs),
        tail=tuple(tail or entries[-1:]),
        snapshot=snapshot,
        last_applied=max(applied, snapshot.last.index if snapshot else 0),
    )


class Image:
    """A log with its hard state, as it is on a disk at some moment."""

    def __init__(self, hard_state: HardState = _FRESH, entries: list[Entry] | None = None) -> None:
        self.hard_state = hard_state
        self.purged = NO_LOG
        self.entries = entries or []

    def copy(self) -> Image:
        """Return a copy that later writes do not change."""
        other = Image(self.hard_state, list(self.entries))
        other.purged = self.purged
        return other

    @property
    def last(self) -> LogId:
        """Position of the last entry."""
        return self.entries[-1].id if self.entries else self.purged

    def term_at(self, index: int) -> int | None:
        """Return an entry's term, None if it is not there."""
        if index == self.purged.index:
            return self.purged.term
        at = index - self.purged.index - 1
        return self.entries[at].term if 0 <= at < len(self.entries) else None

    def available(self, first: int, last: int) -> list[Entry]:
        """Return the entries from ``first`` to ``last`` that are there."""
        return self.entries[max(0, first - self.purged.index - 1) : max(0, last - self.purged.index)]

    def read(self, first: int, last: int) -> list[Entry]:
        """Return entries, all of which must be there."""
        found = self.available(first, last)
        assert first > self.purged.index and len(found) == last - first + 1, f"entries {first} to {last} are not there"
        return found

    def serve(self, request: LogRead) -> list[Entry] | None:
        """Read entries for a lagging peer up to the byte limit, or return None if they were purged."""
        if request.first <= self.purged.index:
            return None
        chosen: list[Entry] = []
        size = 0
        for entry in self.available(request.first, request.last):
            size += len(entry.raw)
            if chosen and size > request.max_bytes:
                break
            chosen.append(entry)
        return chosen

    def apply(self, write: LogWrite) -> None:
        """Execute a write, and check that a store would accept it."""
        if write.reset is not None:
            self.purged, self.entries = write.reset, []
        if write.truncate_after is not None:
            assert write.truncate_after >= max(self.purged.index, self.hard_state.commit), (
                "a committed entry is truncated"
            )
            del self.entries[write.truncate_after - self.purged.index :]
        for entry in write.entries:
            assert entry.index == self.last.index + 1, f"entry {entry.index} after {self.last}"
            self.entries.append(entry)
        if write.hard_state is not None:
            old, new = self.hard_state, write.hard_state
            assert new.term >= old.term and new.commit >= old.commit, f"{new} after {old}"
            assert new.term > old.term or old.voted_for in (0, new.voted_for), f"a second vote: {new} after {old}"
            self.hard_state = new

    def purge(self, upto: LogId) -> None:
        """Remove the entries up to a position."""
        if upto.index > self.purged.index:
            assert self.term_at(upto.index) == upto.term, f"purged up to {upto}, which is not there"
            del self.entries[: upto.index - self.purged.index]
            self.purged = upto


class Disk:
    """Writes of one node: ``written`` is what the node sees, ``durable`` what a crash leaves."""

    def __init__(self, image: Image | None = None) -> None:
        self.durable = image or Image()
        self.written = self.durable.copy()
        self.pending: list[Persist] = []
        self.snapshot: SnapshotPoint | None = None
        self.data: list[Entry] = []
        self._installed = False

    def begin(self, persist: Persist) -> None:
        """Start a write."""
        state = persist.write.hard_state
        assert state is None or state.commit <= self.durable.last.index, "the commit on disk is ahead of the log there"
        self.pending.append(persist)
        self.written.apply(persist.write)
        assert self.written.last == persist.last, f"write {persist.seq} ends at {self.written.last}, not {persist.last}"

    def flush(self, count: int | None = None) -> Persist | None:
        """Make the oldest writes durable; return the last of them."""
        done = self.pending[:count]
        del self.pending[: len(done)]
        for persist in done:
            self.durable.apply(persist.write)
            state = self.durable.hard_state
            assert state.commit <= max(self.durable.last.index, self.durable.purged.index), "commit beyond the log"
        return done[-1] if done else None

    def safe(self) -> int:
        """Return the index up to which the log as it is now survives any crash."""
        index = self.durable.last.index
        for persist in self.pending:
            for limit in (persist.write.truncate_after, persist.write.reset and persist.write.reset.index):
                index = index if limit is None else min(index, limit)
        return index

    def purge(self, upto: LogId) -> None:
        """Remove entries up to a position."""
        assert self.snapshot is not None and self.snapshot.last.index >= upto.index, "purged beyond the snapshot"
        self.written.purge(upto)
        self.durable.purge(upto)

    def publish(self, point: SnapshotPoint, data: list[Entry], *, installed: bool) -> None:
        """Keep a snapshot, durable at once."""
        self.snapshot, self.data, self._installed = point, list(data), installed

    def crash(self) -> None:
        """Lose what is not durable, and reset the log to a received snapshot as recovery does."""
        self.pending.clear()
        if self.snapshot is not None:
            last = self.snapshot.last
            if self.durable.purged.index <= last.index and self.durable.term_at(last.index) != last.term:
                assert self._installed, "the log ends before the node's own snapshot"
                self.durable.purged, self.durable.entries = last, []
                state = self.durable.hard_state
                self.durable.hard_state = state._replace(commit=max(state.commit, last.index))
        self.written = self.durable.copy()

    def start(self, tail: int = 2) -> RecoveredState:
        """Return the state that a node would recover now, with the last ``tail`` entries in memory."""
        log = self.durable
        return recovered_state(
            log.hard_state,
            log.entries,
            purged=log.purged,
            tail=log.entries[-tail:] if tail else (),
            snapshot=self.snapshot,
        )
