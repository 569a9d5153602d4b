"""Verifies sealed segments in the background, in small steps, while the log is written to.

Opening a log reads only the header and seal of a sealed segment. Without a scrub, damage in it would be found when its
entries are needed, or never. A scrub checks every record, with the code that opens an unsealed segment.
"""

from __future__ import annotations

from collections.abc import Generator, Sequence
from itertools import pairwise

from ...errors import StorageCorrupt, StorageError
from ..files import IFileSystem
from ..interfaces import ScrubStep
from .index import LogIndex
from .recovery import summary_of
from .scan import replay_steps
from .segment import SEGMENT_HEADER, BadSegment, Segment, SegmentHeader, decode_header
from .verify import check_end


class LogScrub:
    """The progress of a scrub. It runs on the log writer's thread, so that no file is deleted during a step."""

    def __init__(self, file_system: IFileSystem) -> None:
        self._file_system = file_system
        self._segment: Segment | None = None
        self._steps: Generator[int, None, None] = _nothing()
        self._seq = 0
        """The last segment that this pass has verified."""
        self._last = 0
        """The last segment of this pass. Segments sealed later wait for the next pass, so that this one ends."""

    def step(self, segments: Sequence[Segment], max_bytes: int) -> ScrubStep:
        """Verify the next chunk of a log's sealed segments, which are all but the newest.

        :raises StorageCorrupt: if the segment is damaged or missing.
        """
        if self._segment not in segments[:-1]:  # verified, or purged
            self._start_segment(segments, max_bytes)
        segment, size = self._segment, 0
        if segment is None:
            return ScrubStep(done=self._end(segments))
        try:
            while size < max_bytes:
                size += next(self._steps)
        except StopIteration:
            self._segment, self._seq = None, segment.header.seq
        except StorageError as error:
            self._segment = None
            raise self._missing(segment) or error from None
        return ScrubStep(size, segment.path, done=self._end(segments))

    def _start_segment(self, segments: Sequence[Segment], chunk_bytes: int) -> None:
        """Start the next segment of the pass, if there is one."""
        self._segment = None
        if not self._last and len(segments) > 1:
            self._last = segments[-2].header.seq
        for segment, following in pairwise(segments):
            if self._seq < segment.header.seq <= self._last:
                self._segment = segment
                self._steps = _verified(self._file_system, segment, following.header, chunk_bytes)
                return

    def _end(self, segments: Sequence[Segment]) -> bool:
        """Return whether the pass is complete. The next step then starts a new one."""
        if self._segment is not None or any(self._seq < each.header.seq <= self._last for each in segments):
            return False
        self._seq = self._last = 0
        return True

    def _missing(self, segment: Segment) -> StorageCorrupt | None:
        """Return the error if the segment's file is missing although it was not purged."""
        if self._file_system.exists(segment.path):
            return None
        first = segment.header.last.index + 1
        return StorageCorrupt(segment.path, 0, "the segment is missing", first, segment.last)


def _nothing() -> Generator[int, None, None]:
    yield from ()


def _verified(
    files: IFileSystem, segment: Segment, following: SegmentHeader, chunk_bytes: int
) -> Generator[int, None, None]:
    """Verify a sealed segment, and compare it with the open log's state. Yield the number of bytes of each step."""
    first, last = segment.header.last.index + 1, following.last.index
    found = files.size(segment.path)
    if found != segment.header.size:
        reason = f"it has {found} bytes instead of {segment.header.size}"
        raise StorageCorrupt(segment.path, min(found, segment.header.size), reason, first, last)
    try:
        header = decode_header(files.read(segment.path, 0, SEGMENT_HEADER))
    except BadSegment as error:
        raise StorageCorrupt(segment.path, 0, str(error), first, last) from None
    if header != segment.header:
        raise StorageCorrupt(segment.path, 0, "its header has changed", first, last)
    yield SEGMENT_HEADER
    index = LogIndex(summary_of(header))
    again = Segment(segment.path, header)
    index.segments.append(again)
    tail = yield from replay_steps(files, again, index, chunk_bytes)
    check_end(files, again, index, tail, following)
    yield segment.seal_bytes
