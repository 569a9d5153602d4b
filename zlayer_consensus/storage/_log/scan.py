"""Reads segments, either sequentially to check them and find their end, or by entry index."""

from __future__ import annotations

import struct
from collections.abc import Iterator
from contextlib import suppress
from dataclasses import dataclass

from ...errors import StorageCorrupt
from ...raft import Entry
from .._files import IFileSystem
from .index import BrokenRule, LogIndex
from .record import (
    BATCH,
    MARK,
    SEAL,
    SECTOR,
    BadRecord,
    Batch,
    RecordHeader,
    check_record,
    decode_entries,
    decode_operations,
    mark_position,
    parse_header,
    whole_sectors,
)
from .segment import SEGMENT_HEADER, Seal, Segment, decode_seal

_WINDOW = 1 << 20
_READ_WINDOW = 256 << 10
_ZERO_SECTOR = bytes(SECTOR)


@dataclass(frozen=True, slots=True)
class Tail:
    """The end of a segment.

    :param last_record: ``(offset, size)`` of the last valid record, or None if there is none.
    :param closed: whether this record proves that all entries before it were durable.
    :param torn_end: end offset of the remains of an unfinished record; 0 if there are none.
    """

    last_record: tuple[int, int] | None
    closed: bool
    torn_end: int


class Window:
    """Reads a file in large chunks from front to back.

    :param size: the size of the file.
    :param chunk_bytes: number of bytes to read at a time.
    """

    def __init__(self, file_system: IFileSystem, path: str, size: int, chunk_bytes: int) -> None:
        self._file_system = file_system
        self._path = path
        self._size = size
        self._chunk_bytes = chunk_bytes
        self._start = 0
        self._data = b""

    def get(self, offset: int, size: int) -> bytes:
        """Return ``size`` bytes, or fewer at the end of the file."""
        at = offset - self._start
        if at < 0 or at + size > len(self._data):
            wanted = min(max(size, self._chunk_bytes), self._size - offset)
            self._data = self._file_system.read(self._path, offset, wanted)
            self._start = offset
            at = 0
        return self._data[at : at + size]

    def renew(self, offset: int) -> bool:
        """Read the current chunk again from ``offset`` on; return whether the contents have changed."""
        before = self._data[offset - self._start :]
        self._data = self._file_system.read(self._path, offset, len(before))
        self._start = offset
        return self._data != before

    def written_end(self, offset: int) -> int:
        """Return the end of the last sector from ``offset`` on that is not all zeros, or ``offset``."""
        end = offset
        zeros = bytes(self._chunk_bytes)
        for at in range(offset, self._size, self._chunk_bytes):
            chunk = self._file_system.read(self._path, at, min(self._chunk_bytes, self._size - at))
            # Most chunks are all zeros, and comparing them is much faster than stripping.
            if not zeros.startswith(chunk):
                written = len(chunk.rstrip(b"\0"))
                end = at + whole_sectors(written)
        return end


def is_blank(file_system: IFileSystem, path: str, size: int) -> bool:
    """Return whether a segment's file has only zeros after its header."""
    return Window(file_system, path, size, _WINDOW).written_end(SEGMENT_HEADER) == SEGMENT_HEADER


def read_seal(file_system: IFileSystem, path: str, at: int, salt: int, chain: int) -> tuple[Seal, int]:
    """Return the seal at an offset of a segment, and the size of its record.

    :param chain: the chain value of the record before it.
    :raises BadRecord, BadSegment: if there is no valid seal.
    """
    header = parse_header(file_system.read(path, at, SECTOR), at, salt)
    payload = check_record(header, file_system.read(path, at, header.size), salt, chain)
    if header.type != SEAL:
        raise BadRecord("the segment's seal is missing")
    return decode_seal(payload), header.size


def is_mark(window: Window, at: int, salt: int, chain: int | None) -> bool:
    """Return whether there is a valid MARK at an offset; see :func:`~.record.check_record` for ``chain``."""
    sector = window.get(at, SECTOR)
    try:
        header = parse_header(sector, at, salt)
        check_record(header, sector, salt, chain)
    except BadRecord:
        return False
    return header.type == MARK


def next_header(window: Window, start: int, end: int, salt: int) -> RecordHeader | None:
    """Return the first valid header of a record between two offsets, or None."""
    for at in range(start, end, SECTOR):
        sector = window.get(at, SECTOR)
        if not sector:
            break  # the file is too short
        if sector[0]:  # no header starts with a zero
            with suppress(BadRecord):
                return parse_header(sector, at, salt)
    return None


def replay(file_system: IFileSystem, segment: Segment, index: LogIndex, *, grows: bool = False) -> Tail:
    """Apply every record of the index's active segment, and return the end of the segment.

    An invalid record is *torn* if it is the last one and at least one of its sectors was never written. A torn record
    was never acknowledged. Anything else is damage (see the table in docs/internals/storage-format.rst).

    :param grows: whether a running node may write to the segment meanwhile.
    :raises StorageCorrupt: if the segment is damaged.
    """
    size = segment.header.size
    window = Window(file_system, segment.path, size, _WINDOW)
    last_record: tuple[int, int] | None = None
    closed = True
    while segment.end < size:
        at = segment.end
        found = _next_record(window, segment, index)
        if found is None:
            if _skip_to_mark(window, segment):
                continue
            written_end = window.written_end(at)
            if written_end == at:
                return Tail(last_record, closed, 0)  # only zeros follow
            if grows and window.renew(at):
                continue  # the node has written more since this part was read
            _refuse_if_later_record(window, segment, index, written_end)
            return Tail(last_record, closed, written_end)

        header, payload = found
        _apply_record(segment, index, header, payload)
        last_record = (at, header.size)
        closed = header.type != BATCH
        if header.type == SEAL:
            segment.sealed = True
            break
        segment.end = at + header.size
        segment.chain = header.chain
    return Tail(last_record, closed, 0)


def _corrupt(segment: Segment, reason: str, first: int, last: int | None = None) -> StorageCorrupt:
    """Return the error for damage at the point up to which a segment was replayed."""
    return StorageCorrupt(segment.path, segment.end, reason, first, last)


def _at_risk(index: LogIndex) -> int:
    """Return the first entry that a lost record may have held. It may have replaced every uncommitted entry."""
    return min(index.committed, index.last.index) + 1


def _next_record(window: Window, segment: Segment, index: LogIndex) -> tuple[RecordHeader, bytes] | None:
    """Return the record at the segment's end, or None if it was not completely written."""
    at = segment.end
    salt = segment.header.salt
    sector = window.get(at, SECTOR)
    if sector == _ZERO_SECTOR:
        return None

    try:
        header = parse_header(sector, at, salt)
    except BadRecord as error:
        raise _corrupt(segment, str(error), _at_risk(index)) from None
    if at + header.size > segment.header.size:
        raise _corrupt(segment, "the record extends past the end of its segment", header.first, header.last)

    record = window.get(at, header.size)
    try:
        return header, check_record(header, record, salt, segment.chain)
    except BadRecord as error:
        # A complete record has no sector of zeros. So if there is one, the write was not finished.
        for start in range(SECTOR, header.size, SECTOR):
            if record[start : start + SECTOR] == _ZERO_SECTOR:
                return None
        raise _corrupt(segment, str(error), header.first, header.last) from None


def _skip_to_mark(window: Window, segment: Segment) -> bool:
    """Move the segment's end to the next page if there is a MARK, with only zeros before it."""
    end = segment.end
    position = mark_position(end)
    if position == end or position >= segment.header.size:
        return False
    if any(window.get(end, position - end)):
        return False
    if not is_mark(window, position, segment.header.salt, segment.chain):
        return False

    segment.end = position
    return True


def _refuse_if_later_record(window: Window, segment: Segment, index: LogIndex, end: int) -> None:
    """Check that the incomplete record at the segment's end is the last one before the offset ``end``.

    A record is written only after the one before it is durable. So a later record proves that this one was damaged.

    :raises StorageCorrupt: if there is a later record.
    """
    later = next_header(window, segment.end + SECTOR, end, segment.header.salt)
    if later is None:
        return

    reason = f"a durable record is damaged: a later one, at offset {later.position}, is intact"
    first = _at_risk(index)
    try:
        damaged = parse_header(window.get(segment.end, SECTOR), segment.end, segment.header.salt)
    except BadRecord:
        last = later.first - 1 if later.first > first else None
        raise _corrupt(segment, reason, first, last) from None
    raise _corrupt(segment, reason, damaged.first, damaged.last)


def _apply_record(segment: Segment, index: LogIndex, header: RecordHeader, payload: bytes) -> None:
    """Apply the operations of a verified record to the index, and check that they agree with the record's header."""
    if header.type != BATCH:
        # The caller checks a SEAL against the next segment.
        if header.type != SEAL and payload:
            raise _corrupt(segment, "an empty record has a payload", header.first, header.last)
        return

    try:
        operations = decode_operations(payload)
        count = sum(each.last - each.first + 1 for each in operations if isinstance(each, Batch))
        if count != header.entries:
            raise BadRecord(f"the record has {count} entries instead of {header.entries}")
        index.apply(operations, segment.end)
    except (BadRecord, BrokenRule) as error:
        raise _corrupt(segment, str(error), header.first, header.last) from None

    if header.last != index.last.index:
        reason = f"the record's header ends the log at {header.last}, its contents at {index.last.index}"
        raise _corrupt(segment, reason, header.first, header.last)


def read_entries(file_system: IFileSystem, index: LogIndex, first: int, last: int, max_bytes: int) -> list[Entry]:
    """Read entries ``first`` to ``last``, which must be in the log: at least one, and as many as fit in ``max_bytes``.

    :raises StorageCorrupt: if a record is damaged.
    """
    entries: list[Entry] = []
    left = max_bytes
    for entry in walk_entries(file_system, index, first, last):
        left -= len(entry.raw)
        if left < 0 and entries:
            return entries
        entries.append(entry)
    return entries


def walk_entries(file_system: IFileSystem, index: LogIndex, first: int, last: int) -> Iterator[Entry]:
    """Iterate over entries ``first`` to ``last``, which must be in the log. One chunk of a file is in memory at a time.

    :raises StorageCorrupt: if a record is damaged.
    """
    window: Window | None = None
    segment_in_window = None
    while first <= last:
        segment = index.find(first)
        if segment is None:
            raise LookupError(f"entry {first} is not in the log")
        offset, limit = segment.locate(first)
        limit = min(limit, last)

        if window is None or segment_in_window is not segment:
            segment_in_window = segment
            window = Window(file_system, segment.path, segment.header.size, _READ_WINDOW)
        yield from _walk(window, segment, offset, first, limit)
        first = limit + 1


def _walk(window: Window, segment: Segment, offset: int, first: int, last: int) -> Iterator[Entry]:
    """Iterate over entries ``first`` to ``last`` of a segment, whose records start at ``offset``."""
    size = segment.header.size
    salt = segment.header.salt
    expected = first
    while expected <= last:
        if offset < SEGMENT_HEADER or offset + SECTOR > size:
            raise StorageCorrupt(segment.path, offset, f"entry {expected} is missing", expected, last)

        sector = window.get(offset, SECTOR)
        if sector == _ZERO_SECTOR and offset != mark_position(offset):
            offset = mark_position(offset)  # skip the gap before a MARK
            continue

        try:
            header = parse_header(sector.ljust(SECTOR, b"\0"), offset, salt)
            if header.type == BATCH and header.entries and header.last >= expected:
                payload = check_record(header, window.get(offset, header.size), salt, None)
                for entry in decode_entries(payload):
                    if entry.index == expected and expected <= last:
                        expected += 1
                        yield entry
        except (ValueError, struct.error) as error:  # in a sealed segment, only the checksum has been verified
            raise StorageCorrupt(segment.path, offset, str(error), expected, last) from None
        offset += header.size
