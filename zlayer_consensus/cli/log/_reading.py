"""Reads whole segments, verifies their records, and reports progress."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass

from ...errors import StorageCorrupt
from ...offline.inspect_log import ScannedRecord, scan_records
from ...storage.log.record import BATCH, Reset, Truncate, walk_payload
from ...storage.log.segment import SegmentHeader
from .._output import Output
from ._directory import DataDirectory

_STEP = 1 << 20
"""Bytes between two updates of the progress bar."""


@dataclass(frozen=True, slots=True)
class Stretch:
    """A segment to read.

    :param path, header: the segment's file and header.
    :param end: the offset at which its records end; None to read to the end of the file.
    :param is_torn: whether it ends with an incomplete record.
    """

    path: str
    header: SegmentHeader
    end: int | None = None
    is_torn: bool = False


@dataclass(slots=True)
class Reading:
    """The result of reading a whole segment.

    :param crc: ``ok``, ``bad``, or ``torn`` if only the last record is incomplete.
    :param damage: the first damage, if any.
    :param truncations, resets: the number of these operations, which remove entries.
    """

    crc: str = "ok"
    damage: StorageCorrupt | None = None
    truncations: int = 0
    resets: int = 0


def counted(
    records: Iterator[ScannedRecord], start: int, size: int, advance: Callable[[int], None]
) -> Iterator[ScannedRecord]:
    """Yield the records of a segment, and report the bytes that were read."""
    behind = start
    for record in records:
        if record.offset - behind >= _STEP:
            advance(record.offset - behind)
            behind = record.offset
        yield record
    advance(size - behind)


def read_segments(directory: DataDirectory, out: Output, stretches: list[Stretch]) -> dict[str, Reading]:
    """Read whole segments; return the results by path, without segments that are purged meanwhile."""
    found: dict[str, Reading] = {}
    with out.progress(sum(each.header.size for each in stretches), "reading segments") as advance:
        for each in stretches:
            with directory.purging(out.note):
                found[each.path] = _read(directory, each, advance)
    return found


def _read(directory: DataDirectory, stretch: Stretch, advance: Callable[[int], None]) -> Reading:
    header, found = stretch.header, Reading()
    last = header.last.index
    records = scan_records(directory.files, stretch.path, header, again=directory.should_reread)
    for record in counted(records, 0, header.size, advance):
        if stretch.end is not None and record.offset >= stretch.end:
            # A running node has appended this since the log was examined.
            break
        if record.payload is None or record.header is None:
            found.damage = found.damage or StorageCorrupt(stretch.path, record.offset, record.problem, last + 1)
            continue
        last = record.header.last
        for each in walk_payload(record.payload) if record.header.type == BATCH else ():
            found.truncations += isinstance(each, Truncate)
            found.resets += isinstance(each, Reset)
    found.crc = "bad" if found.damage is not None else "torn" if stretch.is_torn else "ok"
    return found
