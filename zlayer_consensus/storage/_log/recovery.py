"""Opens a log directory: finds its segments, checks them, and makes the repairs that lose nothing.

The repairs are a step of their own, so a refusal, by these checks or by the node, leaves the directory unchanged.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from itertools import pairwise

from ...errors import StorageCorrupt, StorageFull, WrongIdentity
from .._file_operations import synced
from .._files import IFileSystem
from .._interfaces import Identity
from .identity import IDENTITY_NAME
from .index import LogIndex, Summary
from .record import SEAL, BadRecord, encode_record
from .scan import Tail, is_blank, read_seal, replay
from .segment import (
    SEGMENT_HEADER,
    BadSegment,
    NewerFormat,
    Segment,
    SegmentHeader,
    decode_header,
    encode_seal,
    parse_name,
    segment_name,
)


class Layout:
    """The paths in a log directory."""

    def __init__(self, directory: str) -> None:
        self.directory = directory
        self.wal = f"{directory}/wal"
        self.quarantine = f"{directory}/quarantine"
        self.reserve = f"{self.wal}/reserve"
        self.lock = f"{directory}/LOCK"


def encode_seal_record(segment: Segment, summary: Summary) -> bytes:
    """Encode the SEAL record for a segment, as of its end."""
    payload = encode_seal(segment.seal(summary.last))
    last = summary.last.index
    record, _ = encode_record(SEAL, payload, 0, last + 1, last, segment.end, segment.header.salt, segment.chain)
    return record


Repair = Callable[[], list[str]]
"""Removes the remains of a crash, which a log needs before it is written to. Returns warnings to log."""


def recover(file_system: IFileSystem, layout: Layout, identity: Identity) -> tuple[LogIndex, bool, Repair]:
    """Open an existing log, and make it durable as it is. No byte of it changes.

    :return: the index, whether the last record proves that all entries before it are durable, and the repair.
    :raises StorageCorrupt: if the log is damaged.
    :raises WrongIdentity: if a segment belongs to another node or cluster.
    """
    return _Recovery(file_system, layout, identity).run()


@dataclass(frozen=True, slots=True)
class Findings:
    """The state of a log directory as ``open`` finds it, before any change.

    :param index: the state with which the opened log would continue.
    :param tail: the end of the newest segment.
    :param unsealed: the second newest segment and its end, if it still needs its seal; otherwise None.
    :param leftovers: files that the repair would delete.
    """

    index: LogIndex
    tail: Tail
    unsealed: tuple[Segment, Tail] | None
    leftovers: tuple[str, ...]


def examine(file_system: IFileSystem, layout: Layout, identity: Identity) -> Findings:
    """Check a log with the code of :func:`recover`, but change nothing. The log's node may be running.

    :raises StorageCorrupt: if the log is damaged.
    :raises WrongIdentity: if a segment belongs to another node or cluster.
    """
    return _Recovery(file_system, layout, identity, grows=True).examine()


def leftover_segments(file_system: IFileSystem, layout: Layout) -> list[str]:
    """Return the segment files of a directory without identity: leftovers of a crash while the log was created.

    :raises StorageCorrupt: if one of them has records, which means that the identity was lost.
    """
    wal = layout.wal
    found = [f"{wal}/{name}" for name in file_system.list(wal) if parse_name(name) or name.endswith(".tmp")]
    for path in found:
        if not is_blank(file_system, path, file_system.size(path)):
            missing = f"{layout.directory}/{IDENTITY_NAME}"
            raise StorageCorrupt(missing, 0, f"the identity is missing, but {path} has records", 1)
    return found


class _Recovery:
    """One check of a log directory, and the repairs that follow from it.

    :param grows: whether a running node may write to the log meanwhile.
    """

    def __init__(self, file_system: IFileSystem, layout: Layout, identity: Identity, *, grows: bool = False) -> None:
        self._file_system = file_system
        self._grows = grows
        self._layout = layout
        self._identity = identity
        self._obsolete: list[str] = []
        self._unsealed: tuple[Segment, Summary, Tail] | None = None

    def run(self) -> tuple[LogIndex, bool, Repair]:
        found = self.examine()
        index = found.index
        self._make_durable(index.active, found.tail)
        return index, found.tail.closed, partial(self._repair, index, index.active, found.tail)

    # Checks

    def examine(self) -> Findings:
        segments = self._segments()
        index = LogIndex(summary_of(segments[0].header))
        index.needed = segments[0].header.last.index
        for segment, following in pairwise(segments):
            self._load_sealed(index, segment, following, may_lack_seal=following is segments[-1])
            index.load(summary_of(following.header))

        active = segments[-1]
        index.segments.append(active)
        tail = replay(self._file_system, active, index, grows=self._grows)
        self._check(index, active)

        unsealed = None
        if self._unsealed is not None:
            unsealed_segment, _, unsealed_tail = self._unsealed
            unsealed = (unsealed_segment, unsealed_tail)
        return Findings(index, tail, unsealed, tuple(self._obsolete))

    def _segments(self) -> list[Segment]:
        """Return the segments of the log, oldest first: the contiguous run that ends with the newest."""
        paths = self._segment_paths()
        if not paths:
            raise StorageCorrupt(self._layout.wal, 0, "all segments of the log are missing", 1)

        segments: list[Segment] = []
        seq = max(paths)
        while seq in paths:
            segments.insert(0, self._open(seq, paths.pop(seq)))
            seq -= 1

        # Older segments before a gap are left from an interrupted purge. `_check` refuses if the gap was not purged.
        self._obsolete.extend(path for _, path in sorted(paths.items()))
        return segments

    def _segment_paths(self) -> dict[int, str]:
        """Return the paths of all segment files by their sequence numbers, and note temporary files as obsolete."""
        if not self._file_system.exists(self._layout.wal):
            return {}

        paths: dict[int, str] = {}
        for name in self._file_system.list(self._layout.wal):
            path = f"{self._layout.wal}/{name}"
            parsed = parse_name(name)
            if parsed is None:
                # A temporary file is a preallocated segment that was never used. Any other unknown file is left alone.
                if name.endswith(".tmp"):
                    self._obsolete.append(path)
                continue

            seq, base = parsed
            if seq in paths:
                raise StorageCorrupt(path, 0, f"there is another segment {seq}", base)
            paths[seq] = path
        return paths

    def _open(self, seq: int, path: str) -> Segment:
        """Read a segment's header, and check it against the identity, and against the file's name and size."""
        name = posixpath.basename(path)
        try:
            header = decode_header(self._file_system.read(path, 0, SEGMENT_HEADER))
        except NewerFormat as error:
            raise WrongIdentity(path, "format version", "1", str(error.version)) from None
        except BadSegment as error:
            _, base = parse_name(name) or (0, 0)
            raise StorageCorrupt(path, 0, str(error), base) from None

        mine = self._identity
        # The first segment is created before the node belongs to a cluster, which may give the node another id. So the
        # incarnation decides whose segment this is, and the node id only serves for a clearer error.
        if header.incarnation != mine.incarnation:
            if header.node_id != mine.node_id:
                raise WrongIdentity(path, "node", str(mine.node_id), str(header.node_id))
            raise WrongIdentity(path, "incarnation", mine.incarnation.hex(), header.incarnation.hex())
        predates_cluster = seq == 1 and not header.cluster_id
        if header.cluster_id != mine.cluster_id and not predates_cluster:
            raise WrongIdentity(path, "cluster", mine.cluster_id.hex(), header.cluster_id.hex())

        first = header.last.index + 1
        if name != segment_name(header.seq, first):
            reason = f"the name is wrong: this is segment {header.seq}, from entry {first} on"
            raise StorageCorrupt(path, 0, reason, first)
        size = self._file_system.size(path)
        if size != header.size:
            raise StorageCorrupt(path, min(size, header.size), f"it has {size} bytes instead of {header.size}", first)
        return Segment(path, header)

    def _load_sealed(self, index: LogIndex, segment: Segment, following: Segment, may_lack_seal: bool) -> None:
        """Add a segment that has a successor to the index. Only its seal is read, if there is one.

        :param may_lack_seal: whether the successor is the newest segment. A crash may then have prevented the seal.
        """
        base = segment.header.last.index + 1
        last = following.header.last.index
        end = following.header.previous_end
        chain = following.header.chain

        try:
            seal, size = read_seal(self._file_system, segment.path, end, segment.header.salt, chain)
        except (BadRecord, BadSegment) as error:
            if may_lack_seal and self._load_unsealed(index, segment, following):
                return
            raise StorageCorrupt(segment.path, end, str(error), base, last) from None

        has_entries = seal.first <= seal.last
        matches_following = (
            seal.next_seq == following.header.seq
            and seal.last_term == following.header.last.term
            and (seal.last == last or not has_entries)
        )
        if not matches_following:
            raise StorageCorrupt(segment.path, end, "the seal does not match the next segment", base, last)

        segment.apply_seal(seal)
        segment.end = end
        segment.chain = chain
        segment.seal_bytes = size
        index.add_sealed(segment)

    def _load_unsealed(self, index: LogIndex, segment: Segment, following: Segment) -> bool:
        """Add a segment to the index by replaying its records, if a crash has prevented its seal.

        :return: False if the successor has records. Those are written after the seal, so the seal is damaged.
        """
        if not is_blank(self._file_system, following.path, following.header.size):
            return False

        index.segments.append(segment)
        tail = replay(self._file_system, segment, index)

        ends_as_expected = (segment.end, segment.chain) == (following.header.previous_end, following.header.chain)
        if not ends_as_expected or segment.sealed:
            reason = f"its records end at {segment.end}; the next segment says {following.header.previous_end}"
            first = index.last.index + 1
            raise StorageCorrupt(segment.path, segment.end, reason, first, following.header.last.index)
        if index.summary != summary_of(following.header):
            raise StorageCorrupt(following.path, 0, "the header does not match the previous segment", index.last.index)

        self._unsealed = (segment, index.summary, tail)
        return True

    def _check(self, index: LogIndex, active: Segment) -> None:
        """Check for missing segments."""
        if active.sealed:
            was_continued = self._grows and self._has_successor(active)
            if not was_continued:
                reason = f"the segment is sealed, but segment {active.header.seq + 1}, which must follow, is missing"
                raise StorageCorrupt(active.path, active.end, reason, index.last.index + 1)

        if index.purged.index < index.needed:
            oldest = index.segments[0]
            reason = f"segment {oldest.header.seq - 1}, which must come before, is missing"
            raise StorageCorrupt(oldest.path, 0, reason, index.purged.index + 1, index.needed)

    def _has_successor(self, segment: Segment) -> bool:
        """Return whether a running node has started a later segment since the directory was listed."""
        for name in self._file_system.list(self._layout.wal):
            parsed = parse_name(name)
            if parsed is not None:
                seq, _ = parsed
                if seq > segment.header.seq:
                    return True
        return False

    # Repairs

    def _make_durable(self, active: Segment, tail: Tail) -> None:
        """Make the state that was found durable. Any record that another record or segment follows is durable."""
        self._file_system.sync_dir(self._layout.directory)
        self._file_system.sync_dir(self._layout.wal)
        if tail.last_record is not None and not tail.closed:
            self._rewrite(active.path, *tail.last_record)

    def _repair(self, index: LogIndex, active: Segment, tail: Tail) -> list[str]:
        """Give the log a durable end to continue from, and delete leftovers. Each step may be interrupted."""
        warnings = []
        if self._unsealed is not None:
            self._finish_seal(*self._unsealed)
        elif len(index.segments) > 1 and tail.last_record is None:
            # The newest segment has no records, so the last write was the seal of the one before.
            before = index.segments[-2]
            self._rewrite(before.path, before.end, before.seal_bytes)

        if tail.torn_end:
            copied = self._set_aside(active, tail.torn_end)
            about_copy = "a copy is in quarantine" if copied else "and there is no space for a copy"
            warnings.append(
                f"{active.path}: dropped an unfinished record at offset {active.end}, {tail.torn_end - active.end} "
                f"bytes, after entry {index.last.index}; it was never acknowledged, {about_copy}"
            )
        if tail.last_record is not None and tail.closed:
            # An empty record holds no state, but the next record continues its chain.
            self._rewrite(active.path, *tail.last_record)

        for path in self._obsolete:
            self._file_system.remove(path)
        if self._obsolete:
            self._file_system.sync_dir(self._layout.wal)
        return warnings

    def _rewrite(self, path: str, offset: int, size: int) -> None:
        """Write a record again, as it is, and sync it.

        The record may exist only in the page cache, if the process was killed before the sync, or the sync failed.
        Another sync alone would not help, because a failed sync marks the pages as clean.
        """
        self._write(path, offset, self._file_system.read(path, offset, size))

    def _write(self, path: str, offset: int, data: bytes) -> None:
        with synced(self._file_system.open(path)) as file:
            file.write(offset, data)

    def _finish_seal(self, segment: Segment, summary: Summary, tail: Tail) -> None:
        """Write the seal that a crash has prevented, in place of any remains of the first attempt."""
        if tail.last_record is not None:
            self._rewrite(segment.path, *tail.last_record)
        if tail.torn_end:
            self._write(segment.path, segment.end, bytes(tail.torn_end - segment.end))
        self._write(segment.path, segment.end, encode_seal_record(segment, summary))
        segment.sealed = True

    def _set_aside(self, segment: Segment, end: int) -> bool:
        """Overwrite an unfinished record with zeros. Return whether there was space to copy it to the quarantine first.

        The copy is only for later analysis, so a full disk must not prevent the start because of it.
        """
        data = self._file_system.read(segment.path, segment.end, end - segment.end)
        copied = True
        try:
            self._copy_to_quarantine(segment, data)
        except StorageFull:
            copied = False
        self._write(segment.path, segment.end, bytes(len(data)))
        return copied

    def _copy_to_quarantine(self, segment: Segment, data: bytes) -> None:
        self._file_system.mkdir(self._layout.quarantine)
        self._file_system.sync_dir(self._layout.directory)

        prefix = f"{posixpath.basename(segment.path)}-at-{segment.end}-"
        taken = set(self._file_system.list(self._layout.quarantine))
        number = 1
        while prefix + str(number) in taken:
            number += 1

        file = self._file_system.create(f"{self._layout.quarantine}/{prefix}{number}")
        try:
            with synced(file):
                file.write(0, data)
        except StorageFull:
            self._file_system.remove(file.path)
            raise
        self._file_system.sync_dir(self._layout.quarantine)


def summary_of(header: SegmentHeader) -> Summary:
    """Return the log's state as of a segment's start."""
    return Summary(header.last, header.purged, header.state, header.committed)
