"""Verifies complete segments against their seals and each other.

The code that opens a log trusts the seals. ``zconsensus log verify`` reads everything.
"""

from __future__ import annotations

from ...errors import StorageCorrupt
from .._files import IFileSystem
from .index import LogIndex
from .record import SECTOR, BadRecord
from .recovery import summary_of
from .scan import Tail, read_seal, replay
from .segment import BadSegment, Seal, Segment, SegmentHeader

_CHUNK_BYTES = 1 << 20


def full_replay(
    files: IFileSystem, path: str, segment: SegmentHeader, following: SegmentHeader | None, before: LogIndex | None
) -> tuple[LogIndex, Tail]:
    """Verify every record of a segment with the rules for opening a log, and compare the segment with the next one.

    :param following: the next segment's header; None for the newest segment.
    :param before: the index that this function returned for the previous segment; None if it is unknown. The index is
        modified.
    :return: the log's state at the end of the segment, and the end of the segment.
    :raises StorageCorrupt: at the first damage.
    """
    index = LogIndex(summary_of(segment)) if before is None else before
    index.load(summary_of(segment))
    active = Segment(path, segment)
    index.segments.append(active)
    tail = replay(files, active, index, grows=True)

    if following is not None:
        _check_link(active, index, tail, following)
        _check_seal(files, active, index)
    return index, tail


def _check_link(segment: Segment, index: LogIndex, tail: Tail, following: SegmentHeader) -> None:
    """Check that a segment that was just replayed is sealed, and that the next segment continues it."""
    if not segment.sealed:
        if tail.torn_end:
            reason = "a record was never finished, and a later segment exists"
        else:
            reason = "the seal is missing"
        raise StorageCorrupt(segment.path, segment.end, reason, index.last.index + 1)

    first = segment.header.last.index + 1
    if (segment.end, segment.chain) != (following.previous_end, following.chain):
        reason = f"its records end at {segment.end}; the next segment says {following.previous_end}"
        raise StorageCorrupt(segment.path, segment.end, reason, first, following.last.index)

    replayed = index.summary
    if replayed.last.term < 0:
        # The last entry's term is unknown, because its segment was purged. The next header still has it.
        replayed = replayed._replace(last=following.last)
    if replayed != summary_of(following):
        reason = "its records do not lead to the state in the next segment's header"
        raise StorageCorrupt(segment.path, segment.end, reason, first, following.last.index)


def _check_seal(files: IFileSystem, segment: Segment, index: LogIndex) -> None:
    """Check that a segment's seal agrees with its records."""
    at = segment.end
    salt = segment.header.salt
    try:
        seal, size = read_seal(files, segment.path, at, salt, segment.chain)
    except (BadRecord, BadSegment) as error:
        raise StorageCorrupt(segment.path, at, str(error), segment.header.last.index + 1) from None

    expected = segment.seal(index.last)
    wrong = [name for name in Seal._fields if getattr(seal, name) != getattr(expected, name)]
    only_term_is_unknown = wrong == ["last_term"] and index.last.term < 0
    if wrong and not only_term_is_unknown:
        reason = f"the seal does not match the records: {', '.join(wrong)}"
        raise StorageCorrupt(segment.path, at, reason, seal.first, seal.last)

    behind = next_written(files, segment.path, at + size, segment.header.size)
    if behind is not None:
        # No entry is lost, but this software never writes there.
        raise StorageCorrupt(segment.path, behind, "there is data after the seal", seal.last + 1, seal.last)


def next_written(files: IFileSystem, path: str, start: int, size: int) -> int | None:
    """Return the offset of the first sector from ``start`` on that is not all zeros, or None."""
    for at in range(start, size, _CHUNK_BYTES):
        chunk = files.read(path, at, min(_CHUNK_BYTES, size - at))
        if chunk != bytes(len(chunk)):  # this is much faster than stripping
            unused = len(chunk) - len(chunk.lstrip(b"\0"))
            return at + unused // SECTOR * SECTOR
    return None
