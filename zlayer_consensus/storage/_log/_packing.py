"""Packs writes into records: several small writes into one record, and a large write into several records."""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Sequence

from ...raft import Entry, LogWrite
from .index import LogIndex
from .record import Operation, Purge, Reset, SetState, Truncate, encode_batch, encode_operation


class RecordBuilder:
    """Collects the operations of one record.

    The seal of a segment lists the points of its sparse index, the runs of terms, and the CONFIG entries. ``points``,
    ``terms`` and ``configs`` are upper bounds for how many of each this record adds, so that room can be left for them.

    :param last: the log's last index before this record.
    """

    def __init__(self, last: int) -> None:
        self.operations: list[Operation] = []
        self.buffers: list[bytes] = []
        self.length = 0
        self.entries = 0
        self.first = 0
        self.last = last
        self.points = 1
        self.terms = 0
        self.configs = 0
        self._batch: list[Entry] = []

    def add(self, operation: Reset | Truncate | SetState | Purge) -> None:
        """Add any operation except a batch."""
        if self._batch:
            self.end_batch()
        buffer = encode_operation(operation)
        self.operations.append(operation)
        self.buffers.append(buffer)
        self.length += len(buffer)

    def add_entries(self, entries: Sequence[Entry], size: int) -> None:
        """Add entries, which take ``size`` bytes with their length fields."""
        if not self.entries:
            self.first = entries[0].index
        self.last = entries[-1].index
        self.entries += len(entries)
        self.length += size
        self._batch += entries

    def end_batch(self) -> None:
        """Encode the entries that were added since the last operation, as one batch.

        The entries of consecutive writes share a batch, because a batch for each write would cost four times as much.

        :raises ValueError: if the entries are inconsistent.
        """
        batch, buffers = encode_batch(self._batch)
        self.operations.append(batch)
        self.buffers += buffers
        self.length += len(buffers[0])
        self.terms += len(batch.terms)
        self.configs += len(batch.configs)
        self._batch = []

    def finish(self) -> RecordBuilder:
        """Return the record after its last operation."""
        if self._batch:
            self.end_batch()
        return self


def pack_writes(items: Iterable[LogWrite | Purge], index: LogIndex, limit: int) -> Iterator[RecordBuilder]:
    """Pack writes into as few records as possible, in order.

    A write that needs several records starts with its term and vote. Otherwise a crash between the records could leave
    entries with a higher term than the hard state.

    :param limit: maximum payload of a record in bytes. A single larger entry gets a record of its own.
    :raises ValueError: if the entries are inconsistent.
    """
    record = RecordBuilder(index.last.index)
    commit = index.state.commit
    for item in items:
        if isinstance(item, Purge):
            record.add(item)
            continue

        entries = item.entries
        state = item.hard_state
        # Each entry has a length field of 4 bytes.
        size = sum([len(entry.raw) + 4 for entry in entries])
        if record.length and record.length + size > limit:
            yield record.finish()
            record = RecordBuilder(record.last)

        needs_several_records = size > limit
        if needs_several_records and state is not None:
            record.add(SetState(state._replace(commit=commit)))
        if item.reset is not None:
            record.add(Reset(item.reset))
            record.points += 1
            record.last = item.reset.index
        if item.truncate_after is not None:
            record.add(Truncate(item.truncate_after))
            record.points += 1
            record.last = min(record.last, item.truncate_after)

        if needs_several_records:
            for chunk, chunk_size in _chunks(entries, limit):
                if record.entries:
                    yield record.finish()
                    record = RecordBuilder(record.last)
                record.add_entries(chunk, chunk_size)
        elif entries:
            record.add_entries(entries, size)

        if state is not None:
            # Only what this record makes durable may count as committed.
            commit = min(state.commit, record.last)
            if commit != state.commit:
                state = state._replace(commit=commit)
            record.add(SetState(state))

    if record.length:
        yield record.finish()


def _chunks(entries: Sequence[Entry], limit: int) -> Iterator[tuple[Sequence[Entry], int]]:
    """Split entries into runs of at most ``limit`` bytes, with their sizes. A larger entry gets a run of its own."""
    start = 0
    size = 0
    for at, entry in enumerate(entries):
        length = len(entry.raw) + 4
        if size and size + length > limit:
            yield entries[start:at], size
            start = at
            size = 0
        size += length
    yield entries[start:], size
