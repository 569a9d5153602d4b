"""The log's state without its entries, and the rules that every change must obey.

Writing and recovery use the same code, so that nothing is written that could not be recovered.
"""

from __future__ import annotations

from collections.abc import Iterable
from typing import NamedTuple

from ...raft import NO_LOG, HardState, LogId
from .record import Batch, Operation, Purge, Reset, SetState, Truncate
from .segment import Segment

UNKNOWN = -1
"""The term of an entry whose segment was deleted."""


class BrokenRule(ValueError):
    """A change would break a rule of the log, for example leave a gap. Nothing was changed."""


class Summary(NamedTuple):
    """The state of the log, as written to a segment's header."""

    last: LogId = NO_LOG
    purged: LogId = NO_LOG
    state: HardState = HardState()
    committed: int = 0


class LogIndex:
    """Locates entries, and tracks term, vote, commit index and purge position. Its size grows only with segments."""

    def __init__(self, summary: Summary) -> None:
        self.segments: list[Segment] = []
        self.last = summary.last
        self.purged = summary.purged
        self.state = summary.state
        self.committed = summary.committed
        """The highest commit, reset or purge position seen. Entries up to this index must not be truncated."""
        self.needed = 0
        """The last index before the oldest segment. Entries up to it must have been purged."""

    @property
    def summary(self) -> Summary:
        """The state for a new segment's header."""
        return Summary(self.last, self.purged, self.state, self.committed)

    @property
    def active(self) -> Segment:
        """The segment that is written to."""
        return self.segments[-1]

    def apply(self, operations: Iterable[Operation], offset: int) -> None:
        """Apply the operations of a record at ``offset`` of the active segment.

        :raises BrokenRule: at the first operation that breaks a rule of the log.
        """
        for operation in operations:
            if isinstance(operation, Batch):
                self._append(operation, offset)
            elif isinstance(operation, SetState):
                self._set_state(operation.state)
            elif isinstance(operation, Truncate):
                self._truncate(operation.last)
            elif isinstance(operation, Purge):
                self._purge(operation.upto)
            else:
                self._reset(operation)

    def _append(self, batch: Batch, offset: int) -> None:
        if batch.first != self.last.index + 1:
            raise BrokenRule(f"entry {batch.first} does not follow the log's last entry {self.last}")
        _, first_term = batch.terms[0]
        _, last_term = batch.terms[-1]
        if first_term < self.last.term:
            raise BrokenRule(f"entry {batch.first} of term {first_term} follows {self.last}")

        self.segments[-1].add(batch, offset)
        self.last = LogId(last_term, batch.last)

    def _truncate(self, last: int) -> None:
        if last < self.committed:
            raise BrokenRule(f"truncation after {last} would remove committed entries up to {self.committed}")
        if last >= self.last.index:
            return

        term = self.term_at(last)
        if term is None:
            if last > self.segments[0].header.last.index:
                raise BrokenRule(f"truncation after entry {last}, which is not in the log")
            # This happens only in recovery. The entry's segment was deleted, and a later purge record covers the entry.
            term = UNKNOWN

        self._cut(last)
        self.last = LogId(term, last)

    def _cut(self, last: int) -> None:
        for segment in self.segments:
            segment.cut(last)
        if last < self.active.first - 1:
            self.active.restart(last)
        self.needed = min(self.needed, last)

    def _reset(self, reset: Reset) -> None:
        position = reset.position
        if position.index < self.committed:
            raise BrokenRule(f"a reset to {position} would remove committed entries up to {self.committed}")

        for segment in self.segments:
            segment.cut(0)
        self.active.restart(0)
        self.active.first = position.index + 1
        self.active.last = position.index
        self.needed = 0
        self.last = position
        self.purged = position
        self.committed = position.index

    def _set_state(self, state: HardState) -> None:
        if state.term < self.state.term:
            raise BrokenRule(f"the term decreases from {self.state.term} to {state.term}")
        has_voted = state.term == self.state.term and self.state.voted_for != 0
        if has_voted and state.voted_for != self.state.voted_for:
            raise BrokenRule(f"a second vote in term {state.term}: {self.state.voted_for}, then {state.voted_for}")
        if state.commit > self.last.index:
            raise BrokenRule(f"commit index {state.commit} is after the last entry {self.last}")

        self.state = state
        self.committed = max(self.committed, state.commit)

    def _purge(self, upto: LogId) -> None:
        if upto.index <= self.purged.index:
            return
        if upto.index > self.last.index:
            raise BrokenRule(f"a purge up to {upto} is after the last entry {self.last}")
        term = self.term_at(upto.index)
        # The term is None only in recovery, if the entry's segment was already deleted.
        if term is not None and term != upto.term:
            raise BrokenRule(f"a purge up to {upto}, but the log has term {term} there")

        self.purged = upto
        if upto.index == self.last.index:
            self.last = upto
        self.committed = max(self.committed, upto.index)

    def add_sealed(self, segment: Segment) -> None:
        """Add a sealed segment with the state from its seal. Term, vote and commit are in the next segment's header.

        :raises BrokenRule: if the segment does not continue the log.
        """
        if segment.floor < self.last.index:
            for earlier in self.segments:
                earlier.cut(segment.floor)
            self.needed = min(self.needed, segment.floor)
        self.segments.append(segment)

    def load(self, summary: Summary) -> None:
        """Set the state from a segment's header."""
        self.last = summary.last
        self.purged = summary.purged
        self.state = summary.state
        self.committed = summary.committed

    def term_at(self, index: int) -> int | None:
        """Return the term of an entry or of the purge position; None if it is unknown."""
        if index == self.last.index:
            return None if self.last.term == UNKNOWN else self.last.term
        if index == self.purged.index:
            return self.purged.term

        segment = self.find(index)
        if segment is None:
            return None
        for first, term in reversed(segment.terms):
            if first <= index:
                return term
        return None

    def find(self, index: int) -> Segment | None:
        """Return the segment that contains an entry, or None."""
        for segment in reversed(self.segments):
            if segment.first <= index <= segment.last:
                return segment
        return None

    def terms(self) -> tuple[tuple[int, int], ...]:
        """Return ``(first index, term)`` of each run of entries after the purge position."""
        start = self.purged.index + 1
        if self.last.index < start:
            return ()

        runs: list[tuple[int, int]] = []
        for segment in self.segments:
            for first, term in segment.terms:
                if runs and runs[-1][1] == term:
                    continue
                if first <= start:
                    runs = [(start, term)]  # all earlier runs are purged
                else:
                    runs.append((first, term))
        return tuple(runs)

    def configs(self) -> list[int]:
        """Return the indexes of the CONFIG entries after the purge position."""
        return [index for segment in self.segments for index in segment.configs if index > self.purged.index]

    @property
    def has_purged(self) -> bool:
        """Whether ``take_purged`` would return anything."""
        oldest = self.segments[0]
        first_needed = max(oldest.first, self.purged.index + 1)
        return len(self.segments) > 1 and first_needed > oldest.last

    def take_purged(self) -> list[Segment]:
        """Remove the oldest segments if all of their entries are purged; return them, oldest first."""
        taken: list[Segment] = []
        while self.has_purged:
            taken.append(self.segments.pop(0))
        if taken:
            self.needed = min(self.segments[0].header.last.index, self.purged.index)
        return taken
