"""Inspects a log directory without opening the log: nothing is locked, and nothing is written.

The code that opens a log (``recovery.examine``, ``scan.replay``) is also used here, to predict what opening it would
do. In addition, this module reads the records after damage, and whole sealed segments.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, replace
from itertools import zip_longest
from typing import NamedTuple, NoReturn

from twisted.python.components import proxyForInterface

from ...errors import NoLog, StorageFailed
from ...raft import RecoveredState
from .._files import IFileSystem
from .._interfaces import Identity
from .._log.identity import read_identity
from .._log.index import LogIndex
from .._log.record import (
    MARK,
    SEAL,
    SECTOR,
    BadRecord,
    RecordHeader,
    check_record,
    decode_operations,
    mark_position,
    parse_header,
)
from .._log.recovery import Findings, Layout, examine, leftover_segments
from .._log.run_ids import read_run_ids
from .._log.scan import Window, is_mark, next_header, read_seal
from .._log.segment import SEGMENT_HEADER, BadSegment, Seal, SegmentHeader, decode_header, decode_seal, parse_name
from .._log.verify import next_written

_CHUNK_BYTES = 1 << 20
_ZERO_SECTOR = bytes(SECTOR)


class ReadOnlyFileSystem(proxyForInterface(IFileSystem)):  # type: ignore[misc]  # the base class is made at run time
    """Wraps a file system, and refuses all changes."""

    def _refuse(self, path: str, *_others: str) -> NoReturn:
        raise StorageFailed("changing", path, "the directory is open for reading only")

    mkdir = _refuse
    create = _refuse
    open = _refuse
    rename = _refuse
    remove = _refuse
    sync_dir = _refuse
    lock = _refuse


def examine_log(files: IFileSystem, directory: str) -> tuple[Identity, Findings]:
    """Return the identity of the log's owner, and what opening the log would find.

    :raises NoLog: if opening would create a new log.
    :raises StorageCorrupt, WrongIdentity: if opening would refuse the log.
    """
    layout = Layout(directory)
    if not files.exists(directory):
        raise NoLog(f"{directory} does not exist")

    identity = read_identity(files, directory)
    if identity is None:
        if files.exists(layout.wal):
            leftover_segments(files, layout)  # raises if there are records, which means that the identity was lost
        raise NoLog(f"{directory} holds no log")

    read_run_ids(files, directory)  # raises if the file is damaged
    return identity, examine(files, layout, identity)


def start_of(index: LogIndex) -> RecoveredState:
    """Return the state that opening the log would report, without the entries."""
    return RecoveredState(index.state, index.purged, index.last, index.terms())


@dataclass(frozen=True, slots=True)
class SegmentFile:
    """A segment file, read independently of the others.

    :param path: the path of the file.
    :param seq, base: the sequence number and first index in the file's name.
    :param size: the actual size of the file in bytes.
    :param header: the header; None if it is damaged.
    :param seal: the seal; None if there is none, or it cannot be located.
    :param problem: the problem with the header or the size; empty if there is none.
    """

    path: str
    seq: int
    base: int
    size: int
    header: SegmentHeader | None
    seal: Seal | None = None
    problem: str = ""


def list_segments(files: IFileSystem, directory: str) -> list[SegmentFile]:
    """Return every segment file of a log, ordered by sequence number, with its header and seal.

    The position of a seal is taken from the header of the next segment.
    """
    wal = Layout(directory).wal
    if not files.exists(wal):
        return []

    found: list[SegmentFile] = []
    for name in files.list(wal):
        parsed = parse_name(name)
        if parsed is None:
            continue
        path = f"{wal}/{name}"
        try:
            size = files.size(path)
            head = files.read(path, 0, SEGMENT_HEADER)
        except StorageFailed:
            # A running node may have purged the segment since the listing.
            if files.exists(path):
                raise
            continue
        found.append(_segment_file(path, parsed, size, head))

    found.sort(key=lambda each: (each.seq, each.base))
    return [_with_seal(files, each, following) for each, following in zip_longest(found, found[1:])]


def _segment_file(path: str, parsed: tuple[int, int], size: int, head: bytes) -> SegmentFile:
    try:
        header = decode_header(head)
    except BadSegment as error:
        return SegmentFile(path, *parsed, size, None, None, str(error))

    if (header.seq, header.last.index + 1) != parsed:
        problem = f"the name is wrong: this is segment {header.seq}, from entry {header.last.index + 1} on"
    elif size != header.size:
        problem = f"it has {size} bytes instead of {header.size}"
    else:
        problem = ""
    return SegmentFile(path, *parsed, size, header, None, problem)


def _with_seal(files: IFileSystem, segment: SegmentFile, following: SegmentFile | None) -> SegmentFile:
    """Return a segment with its seal, if the next segment says where that is and it can be read there."""
    if following is None or following.seq != segment.seq + 1:
        return segment
    if segment.header is None or following.header is None:
        return segment

    at = following.header.previous_end
    salt = segment.header.salt
    try:
        seal, _ = read_seal(files, segment.path, at, salt, following.header.chain)
    except (BadRecord, BadSegment):
        return segment
    except StorageFailed:
        if files.exists(segment.path):  # otherwise a running node has purged it
            raise
        return segment
    return replace(segment, seal=seal)


class ScannedRecord(NamedTuple):
    """A section of a segment: a record, or bytes that are not a record.

    :param offset, size: position and length of the section.
    :param header: the record's header; None if there is no valid one.
    :param payload: the verified payload; None if the record is damaged.
    :param problem: the problem with the record; empty if there is none.
    """

    offset: int
    size: int
    header: RecordHeader | None
    payload: bytes | None
    problem: str


def scan_records(
    files: IFileSystem,
    path: str,
    segment: SegmentHeader,
    start: int = SEGMENT_HEADER,
    again: Callable[[int], bool] = lambda _offset: False,
    *,
    decodes: bool = True,
) -> Iterator[ScannedRecord]:
    """Iterate over the written sections of a segment from ``start`` on, including those after damage.

    Memory use is one chunk of the file, or one record if that is larger.

    :param start: the offset of a record. The chain of the first record is checked only at the front of the segment.
    :param again: called with the offset of a damaged section. If it returns true, the file is read again from there.
        Use it for a segment that is still being written.
    :param decodes: whether a record also counts as damaged if its checksums match, but its payload cannot be decoded.
    """
    size = segment.size
    salt = segment.salt
    window = Window(files, path, size, _CHUNK_BYTES)
    chain = segment.chain if start == SEGMENT_HEADER else None
    at = start
    while at + SECTOR <= size:
        try:
            found = _scan_one(window, at, size, salt, chain, decodes)
        except BadRecord as error:
            found = ScannedRecord(at, 0, None, None, str(error))  # its size is determined below

        if found is None:
            # Zeros are expected only at the end of the records, and in the gap before a MARK.
            following = next_written(files, path, at, size)
            if following is None:
                return
            if is_mark(window, following, salt, chain) and following == mark_position(at):
                at = following
                continue
            found = ScannedRecord(at, following - at, None, None, "there are unwritten sectors before written ones")

        if found.problem and again(at):
            window = Window(files, path, size, _CHUNK_BYTES)
            continue

        if not found.size:
            # Without a valid header, the damage reaches to the next record, or to the end of the written data.
            later = next_header(window, at + SECTOR, size, salt)
            end = window.written_end(at) if later is None else later.position
            found = found._replace(size=end - at)

        yield found
        chain = found.header.chain if found.header is not None else None
        at += found.size


def _scan_one(window: Window, at: int, size: int, salt: int, chain: int | None, decodes: bool) -> ScannedRecord | None:
    """Return the record at an offset, valid or damaged; None if its first sector is all zeros.

    :raises BadRecord: if there is no valid record header.
    """
    sector = window.get(at, SECTOR)
    if len(sector) < SECTOR:
        return ScannedRecord(at, size - at, None, None, "the file ends here")
    if sector == _ZERO_SECTOR:
        return None

    header = parse_header(sector, at, salt)
    if at + header.size > size:
        raise BadRecord("the record extends past the end of its segment")

    try:
        payload = check_record(header, window.get(at, header.size), salt, chain)
        if decodes:
            _check_payload(header, payload)
    except (BadRecord, BadSegment) as error:
        return ScannedRecord(at, header.size, header, None, str(error))
    return ScannedRecord(at, header.size, header, payload, "")


def _check_payload(header: RecordHeader, payload: bytes) -> None:
    """Decode a payload, only to raise ``BadRecord`` or ``BadSegment`` if that fails."""
    if header.type == SEAL:
        decode_seal(payload)
    elif header.type == MARK:
        if payload:
            raise BadRecord("an empty record has a payload")
    else:
        decode_operations(payload)
