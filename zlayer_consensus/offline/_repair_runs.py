"""Finds the intact runs of a damaged log: consecutive segments with only valid records. Nothing is written."""

from __future__ import annotations

from collections.abc import Callable, Iterable
from dataclasses import dataclass, field

from ..errors import StorageCorrupt
from ..raft import HardState, LogId
from ..storage.files import IFileSystem
from ..storage.log.index import UNKNOWN, BrokenRule, LogIndex, Summary
from ..storage.log.record import (
    BATCH,
    SEAL,
    SECTOR,
    BadRecord,
    Batch,
    Operation,
    RecordHeader,
    SetState,
    check_record,
    decode_operations,
    parse_header,
)
from ..storage.log.recovery import summary_of
from ..storage.log.scan import Tail, replay
from ..storage.log.segment import SEGMENT_HEADER, Seal, Segment, SegmentHeader
from ..storage.log.verify import check_end, check_link
from .inspect_log import SegmentFile, scan_records

_Counter = Callable[[int], None]


@dataclass
class Traces:
    """The highest values found in any valid record or header, including those after damage.

    :param term, vote: the highest term of a hard state, and the vote in this term; 0 if there is none.
    :param entry_term: the highest term of an entry.
    :param commit_index: the highest commit, reset or purge position.
    :param last_index: the highest index at which the log has ended.
    :param cluster: the cluster of the last header. In a new cluster, the term of the hard state starts over.
    """

    term: int = 0
    vote: int = 0
    entry_term: int = 0
    commit_index: int = 0
    last_index: int = 0
    cluster: bytes = b""

    def state(self, state: HardState) -> None:
        """Include a hard state."""
        if state.term > self.term:
            self.term, self.vote = state.term, state.voted_for
        elif state.term == self.term:
            self.vote = self.vote or state.voted_for
        self.commit_index = max(self.commit_index, state.commit)

    def header(self, header: SegmentHeader) -> None:
        """Include the header of a segment. Segments come in order."""
        if header.cluster_id != self.cluster:
            self.cluster, self.term, self.vote = header.cluster_id, 0, 0
        self.state(header.state)
        self.end(header.last, header.committed)

    def end(self, last: LogId, commit: int = 0) -> None:
        """Include a position at which the log has ended, and a commit index."""
        self.entry_term = max(self.entry_term, last.term)
        self.last_index = max(self.last_index, last.index)
        self.commit_index = max(self.commit_index, commit)


@dataclass
class Run:
    """Consecutive segments in which all records up to the end of the run are valid.

    :param index: the segments, and the state of the log at the end of the run. The last one may be only partly valid.
    :param damage: the damage that ends the run; None if it ends as an intact log does.
    :param contradicted: whether the previous segment is valid, but does not match the header of the run's first one.
    :param resumed: whether the run starts within a segment, after a damaged record.
    """

    index: LogIndex
    damage: StorageCorrupt | None = None
    contradicted: bool = False
    resumed: bool = False
    _done: list[tuple[Segment, Seal]] = field(default_factory=list)

    @property
    def paths(self) -> list[str]:
        """The segment files of the run."""
        return [segment.path for segment in self.index.segments]


def find_runs(
    files: IFileSystem, segments: Iterable[SegmentFile], newest: int, traces: Traces, advance: _Counter
) -> list[Run]:
    """Read every record of every segment, and return the runs, oldest first.

    :param segments: the segments with a valid header, ordered by sequence number, without duplicates.
    :param newest: the highest sequence number of any segment file.
    :param traces: updated with all valid records and headers.
    :param advance: called with the size of each file after reading it.
    """
    finder = _Finder(files, traces)
    row = list(segments)
    for at, each in enumerate(row):
        following = row[at + 1] if at + 1 < len(row) and row[at + 1].seq == each.seq + 1 else None
        finder.add(each, following, is_newest=each.seq == newest)
        advance(each.size)
    return finder.runs


class _Finder:
    def __init__(self, files: IFileSystem, traces: Traces) -> None:
        self.runs: list[Run] = []
        self._files = files
        self._traces = traces
        self._open = False
        self._contradicted = False

    def add(self, each: SegmentFile, following: SegmentFile | None, is_newest: bool) -> None:
        """Add a segment to the current run, or start a new run with it."""
        assert each.header is not None
        self._traces.header(each.header)
        if self._open:
            run = self.runs[-1]
            run.index.load(summary_of(each.header))
        else:
            run = Run(LogIndex(summary_of(each.header)), contradicted=self._contradicted)
            run.index.needed = each.header.last.index
            self.runs.append(run)
        self._open, self._contradicted = True, False
        segment = Segment(each.path, each.header)
        run.index.segments.append(segment)
        try:
            tail = replay(self._files, segment, run.index)
        except StorageCorrupt as damage:
            self._end(run, damage)
            self._cut(run, segment)
            self._note(run)
            self._scan_after_damage(segment, following, is_newest)
            return
        self._check(run, segment, tail, following, is_newest)
        self._note(run)

    def _note(self, run: Run) -> None:
        self._traces.state(run.index.state)
        self._traces.end(run.index.last, run.index.committed)

    def _end(self, run: Run, damage: StorageCorrupt) -> None:
        run.damage = damage
        self._open = False

    def _check(self, run: Run, segment: Segment, tail: Tail, following: SegmentFile | None, is_newest: bool) -> None:
        if following is None or following.header is None:
            self._open = False
            if segment.sealed:
                missing = f"segment {segment.header.seq + 1}, which must follow, is missing or damaged"
                run.damage = StorageCorrupt(segment.path, segment.end, missing, run.index.last.index + 1)
            elif not is_newest:
                run.damage = StorageCorrupt(segment.path, segment.end, "the seal is missing", run.index.last.index + 1)
            return
        if not segment.sealed and self._is_empty(following):
            # A crash occurred after the next segment was created and before this one was sealed. Recovery writes the
            # seal.
            try:
                check_link(segment, run.index, following.header)
            except StorageCorrupt as damage:
                self._end(run, damage)
            return
        try:
            check_end(self._files, segment, run.index, tail, following.header)
        except StorageCorrupt as damage:
            self._end(run, damage)
            self._contradicted = segment.sealed
        run._done.append((segment, segment.seal(run.index.last)))

    def _is_empty(self, each: SegmentFile) -> bool:
        return not self._files.read(each.path, SEGMENT_HEADER, each.size).strip(b"\0")

    def _cut(self, run: Run, broken: Segment) -> None:
        """Rebuild the run's index without the damaged record, part of which may have been applied."""
        segments = [*(segment for segment, _ in run._done), broken]
        index = LogIndex(summary_of(segments[0].header))
        index.needed = segments[0].header.last.index
        for (segment, seal), following in zip(run._done, segments[1:], strict=True):
            again = Segment(segment.path, segment.header)
            again.apply_seal(seal)
            again.end, again.chain = segment.end, segment.chain
            index.add_sealed(again)
            index.load(summary_of(following.header))
        # Replay the segment as if it ended before the damage, so that all of it is valid.
        part = Segment(broken.path, broken.header._replace(size=broken.end))
        index.segments.append(part)
        replay(self._files, part, index)
        part.header = broken.header
        run.index = index

    def _scan_after_damage(self, broken: Segment, following: SegmentFile | None, is_newest: bool) -> None:
        """Read the records after a damaged one, and start another run there.

        No run is started if the record itself is intact, but breaks a rule or does not continue the previous one. It
        may then be a remnant of older data, and so may all records after it.
        """
        run: Run | None = None
        begins = not self._is_intact(broken)
        for record in scan_records(self._files, broken.path, broken.header, broken.end):
            header, payload = record.header, record.payload
            if header is None or payload is None:
                if run is not None:
                    run.damage = StorageCorrupt(broken.path, record.offset, record.problem, run.index.last.index + 1)
                run = None
                continue
            operations = decode_operations(payload) if header.type == BATCH else []
            self._see(header, operations)
            if begins:
                run, begins = _resumed(broken, header), False
                self.runs.append(run)
            if run is not None and not _take(run.index, record.offset, header, operations):
                self.runs.remove(run)
                run = None
        if run is not None:
            self._check_resumed(run, following, is_newest)

    def _is_intact(self, broken: Segment) -> bool:
        """Return whether the record at the end of a segment's valid part is intact in itself."""
        at, salt = broken.end, broken.header.salt
        try:
            header = parse_header(self._files.read(broken.path, at, SECTOR), at, salt)
            check_record(header, self._files.read(broken.path, at, header.size), salt, None)
        except BadRecord:
            return False
        return True

    def _see(self, header: RecordHeader, operations: Iterable[Operation]) -> None:
        if header.type == BATCH:
            self._traces.end(LogId(0, header.last))
        for operation in operations:
            if isinstance(operation, SetState):
                self._traces.state(operation.state)
            elif isinstance(operation, Batch):
                self._traces.end(LogId(operation.terms[-1][1], operation.last))

    def _check_resumed(self, run: Run, following: SegmentFile | None, is_newest: bool) -> None:
        """Continue the run in the next segment if it follows. Its header has the state that the lost records led to."""
        index = run.index
        segment, header = index.active, None if following is None else following.header
        reason = ""
        if header is None:
            if segment.sealed or not is_newest:
                reason = f"segment {segment.header.seq + 1}, which must follow, is missing or damaged"
        elif not segment.sealed:
            reason = "the seal is missing"
        elif (segment.end, segment.chain, index.last.index) != (header.previous_end, header.chain, header.last.index):
            reason = "its records do not match the header of the next segment"
        else:
            self._open = True
            run._done.append((segment, segment.seal(header.last)))
        if reason:
            run.damage = StorageCorrupt(segment.path, segment.end, reason, index.last.index + 1)


def _resumed(broken: Segment, header: RecordHeader) -> Run:
    """Start a run with the record after a damaged one."""
    before = header.first - 1
    index = LogIndex(Summary(last=LogId(UNKNOWN, before)))
    index.needed = before
    index.segments.append(Segment(broken.path, broken.header._replace(last=LogId(0, before))))
    return Run(index, resumed=True)


def _take(index: LogIndex, offset: int, header: RecordHeader, operations: Iterable[Operation]) -> bool:
    """Apply a record to the index; return whether it obeys the rules of the log."""
    segment = index.active
    segment.end = offset
    if header.type == SEAL:
        segment.sealed = True
        return True
    try:
        index.apply(operations, offset)
    except BrokenRule:
        return False
    segment.end, segment.chain = offset + header.size, header.chain
    return True
