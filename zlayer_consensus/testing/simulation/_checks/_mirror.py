"""A copy of the log that a node's disk must hold, derived from the writes that its log store acknowledged."""

from __future__ import annotations

import itertools
import zlib
from collections.abc import Iterator
from dataclasses import dataclass, field

from ....raft import NO_LOG, Entry, EntryKind, HardState, LogId, LogWrite, RecoveredState

Mark = tuple[int, int]
"""The term of an entry, and the checksum of all its bytes: two entries with equal marks are equal."""


def mark(entry: Entry) -> Mark:
    """Return the mark of an entry."""
    return entry.term, zlib.crc32(entry.raw)


@dataclass
class Copy:
    """A model of a log. ``base`` is the position before its first entry."""

    base: LogId = NO_LOG
    marks: list[Mark] = field(default_factory=list)
    state: HardState = field(default_factory=HardState)
    configs: list[LogId] = field(default_factory=list)
    """The positions of the configuration entries, in ascending order. Those from a snapshot are not included."""

    @property
    def last(self) -> int:
        """Index of the last entry."""
        return self.base.index + len(self.marks)

    def mark_at(self, index: int) -> Mark | None:
        """Return the mark of the entry at an index, or None if there is none."""
        at = index - self.base.index - 1
        return self.marks[at] if 0 <= at < len(self.marks) else None

    def term_at(self, index: int) -> int | None:
        """Return the term at an index, that of the base included, or None."""
        if index == self.base.index:
            return self.base.term
        found = self.mark_at(index)
        return found[0] if found else None

    def covers(self, index: int, wanted: Mark) -> bool:
        """Return whether an entry is in the log or was purged. Only committed entries are purged."""
        return index <= self.base.index or self.mark_at(index) == wanted

    def change(self, write: LogWrite, entries: int | None = None) -> None:
        """Apply a write or, if ``entries`` is given, only the part up to that many entries."""
        if write.reset is not None:
            self.base = write.reset
            self.marks = []
            self.configs = []
        if write.truncate_after is not None:
            del self.marks[max(0, write.truncate_after - self.base.index) :]
            while self.configs and self.configs[-1].index > write.truncate_after:
                self.configs.pop()
        self.marks += [mark(entry) for entry in write.entries[:entries]]
        self.configs += [entry.id for entry in write.entries[:entries] if entry.kind == EntryKind.CONFIG]
        if write.hard_state is not None and (entries is None or entries >= len(write.entries)):
            self.state = write.hard_state

    def purge(self, upto: LogId) -> None:
        """Forget the entries up to a position."""
        if upto.index > self.base.index:
            del self.marks[: upto.index - self.base.index]
            self.base = upto

    def copy(self) -> Copy:
        """Return a copy."""
        return Copy(self.base, self.marks[:], self.state, self.configs[:])


class Mirror:
    """The log on one disk."""

    def __init__(self) -> None:
        self.durable = Copy()
        """The log with all writes that were acknowledged."""
        self.latest = Copy()
        """The log with all writes."""
        self.pending: list[LogWrite] = []
        """The writes that were not acknowledged yet."""

    def copy(self) -> Mirror:
        """Return a copy, as for a snapshot of the disk."""
        other = Mirror()
        other.durable = self.durable.copy()
        other.latest = self.latest.copy()
        other.pending = self.pending[:]
        return other

    def written(self, write: LogWrite) -> None:
        """Record that a write was submitted."""
        self.pending.append(write)
        self.latest.change(write)

    def completed(self, write: LogWrite) -> str:
        """Record that a write was acknowledged. Return what is wrong with it, or an empty string."""
        if not self.pending or self.pending[0] is not write:
            return "a write was acknowledged out of order"
        self.durable.change(self.pending.pop(0))
        if self.durable.state.commit > self.durable.last:
            return f"{self.durable.state} is durable, and the log ends at {self.durable.last}"
        return ""

    def purged(self, upto: LogId) -> None:
        """Record a purge. The entries may reappear after a crash, but nothing may rely on that."""
        self.latest.purge(upto)
        if upto.index <= self.durable.last:
            self.durable.purge(upto)

    def opened(self, start: RecoveredState) -> str:
        """Check a recovered log. Return what is wrong with it, or adopt its state and return an empty string."""
        wrong = self._compare_state(start.hard_state)
        if wrong:
            return wrong
        found = self._find(start)
        if found is None:
            return (
                f"recovered {start.purged}..{start.last} {start.terms}, but acknowledged were "
                f"{self.durable.base}..{self.durable.last}, and {len(self.pending)} writes were pending"
            )
        for entry in start.tail:
            if found.mark_at(entry.index) not in (None, mark(entry)):
                return f"entry {entry.index} came back with other bytes"
        found.state = start.hard_state
        if start.purged.index > found.base.index:
            found.purge(start.purged)
        self.durable = found
        self.latest = found.copy()
        self.pending = []
        return ""

    def _compare_state(self, state: HardState) -> str:
        known = self.durable.state
        if state.term < known.term or (state.term == known.term and known.voted_for not in (0, state.voted_for)):
            return f"term {known.term} and the vote for {known.voted_for} were durable, and came back as {state}"
        if state.commit < known.commit:
            return f"commit {known.commit} was durable, and came back as {state.commit}"
        candidates = [known, *(write.hard_state for write in self.pending if write.hard_state is not None)]
        if (state.term, state.voted_for) not in [(each.term, each.voted_for) for each in candidates]:
            return f"{state} was never written"
        return ""

    def _find(self, start: RecoveredState) -> Copy | None:
        """Return the copy that matches the recovered log: the durable log plus a prefix of the pending writes."""
        copy = self.durable.copy()
        if _alike(copy, start):
            return copy
        for write in self.pending:
            for entries in range(len(write.entries) + 1):
                tried = copy.copy()
                tried.change(write, entries)
                if _alike(tried, start):
                    return tried
            copy.change(write)
        return None


def positions(start: RecoveredState) -> Iterator[LogId]:
    """Yield the positions of all entries in a recovered log."""
    for (first, term), (end, _) in itertools.pairwise((*start.terms, (start.last.index + 1, 0))):
        for index in range(max(first, start.purged.index + 1), end):
            yield LogId(term, index)


def _alike(copy: Copy, start: RecoveredState) -> bool:
    if copy.last != start.last.index:
        return False
    found = list(positions(start))
    if len(found) != start.last.index - start.purged.index:
        return False
    if any(copy.term_at(each.index) != each.term for each in found if each.index > copy.base.index):
        return False
    return copy.last != copy.base.index or start.last.term == copy.base.term
