"""What a leader has evaluated, and not yet applied."""

from __future__ import annotations

from collections import deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from ...._seam import NodeContext, Part, ProcessorParts, Proposal
from ....raft import NO_LOG, LogId, NewEntry
from ....storage import ApplyContext
from .._evaluating_machine import IDraft, IEvaluatingMachine


class _Pending(NamedTuple):
    """Entries that were appended together, and are not all applied.

    :param calls: the sessions and sequences of those that have run.
    """

    last: int
    size: int
    calls: list[tuple[int, int]]


class LeaderDraft(Part):
    """The machine's draft, and the entries and the calls of sessions by which that is ahead of the applied state."""

    def __init__(self, node: NodeContext, parts: ProcessorParts, machine: IEvaluatingMachine) -> None:
        super().__init__(node)
        self._core = parts.core
        self._state = parts.applied
        self._appended = parts.appended
        self._driver = parts.driver
        self._machine = machine
        self._draft: IDraft | None = None
        self._term = 0
        self.checksum = 0
        """Of the last entry in the draft."""
        self._index_offset = 0
        """See :attr:`SessionTable.index_offset`."""
        self._last = NO_LOG
        """The last entry that was appended here."""
        self._pending: deque[_Pending] = deque()
        self._pending_bytes = 0
        self._pending_calls: set[tuple[int, int]] = set()
        self.highest: dict[int, int] = {}
        """By ordered session, the highest call in the draft."""

    @property
    def is_open(self) -> bool:
        """Whether there is a draft."""
        return self._draft is not None

    @property
    def is_outdated(self) -> bool:
        """Whether there is a draft from a term in which this node no longer leads."""
        return self._draft is not None and not (self._core.leads and self._core.term == self._term)

    def has_room(self, is_for_part: bool) -> bool:
        """Return whether enough of the log is applied for another batch, or another part of a migration."""
        state = self._state
        if self._draft is None:  # a new one would lack the changes of all entries that are not applied
            return state.last >= max(self._last, LogId(self._core.term, 0)) and state.readable
        if self._machine.one_batch_at_a_time and not is_for_part:
            return not self._pending
        return self._pending_bytes < self._node.chunk_sizes.batch_bytes

    def open(self) -> IDraft:
        """Return the machine's draft. If there is none, make one of the applied state."""
        if self._draft is None:
            self._draft = self._machine.draft()
            self._term = self._core.term
            self.checksum = self._state.sessions.checksum
            self._index_offset = self._state.sessions.index_offset
        return self._draft

    def close(self) -> None:
        """Drop the draft. Its entries stay in the log."""
        if self._draft is not None:
            self._draft.close()
        self._draft = None
        self._pending.clear()
        self._pending_calls.clear()
        self.highest.clear()
        self._pending_bytes = 0

    def context(self) -> ApplyContext:
        """Return the context of a call that starts now. Its index is unique, although calls share entries."""
        elapsed_ms = self._driver.advance_time()
        offset = self._state.sessions.index_offset if self._draft is None else self._index_offset
        return ApplyContext(self._core.last.index + 1 + offset, int(self._wall_clock() * 1000), elapsed_ms)

    def is_new(self, new: NewEntry, elapsed_ms: int = 0) -> bool:
        """Return whether a call may run: neither the applied state nor the draft has it."""
        key = new.session, new.sequence
        return not new.session or (key not in self._pending_calls and self._state.sessions.is_new(*key, elapsed_ms))

    def append(
        self,
        entries: list[NewEntry],
        proposals: Iterable[Proposal] = (),
        counts: Sequence[int] = (),
        have_run: Iterable[NewEntry] = (),
    ) -> None:
        """Append entries; see :meth:`AppendedProposals.append`. The calls that have run are then no longer new."""
        if not entries:
            return
        self._last = LogId(self._core.term, self._core.last.index + len(entries))
        if self._draft is not None:
            calls = [(each.session, each.sequence) for each in have_run if each.session]
            self._index_offset += sum(counts) - len(counts)
            self._pending.append(_Pending(self._last.index, sum(len(each.payload) for each in entries), calls))
            self._pending_bytes += self._pending[-1].size
            self._pending_calls.update(calls)
            self.highest |= {
                session: last for session, last in dict(calls).items() if self._state.sessions.is_ordered(session)
            }
        self._appended.append(proposals, entries, counts)  # last, because a single node may apply them during the call

    def entries_applied(self) -> None:
        """Forget what the applied state has by now."""
        while self._pending and self._pending[0].last <= self._state.index:
            _, size, calls = self._pending.popleft()
            self._pending_bytes -= size
            self._pending_calls.difference_update(calls)
