"""The format of a segment file's header and seal, and the state that is kept in memory for a segment.

docs/internals/storage-format.rst describes both. A segment is a file of fixed size: header, records, zeros.
"""

from __future__ import annotations

import re
import struct
from array import array
from bisect import bisect_right
from typing import NamedTuple
from zlib import crc32

from ...errors import StorageCorrupt
from ...raft import HardState, LogId
from .record import Batch, record_bound

FORMAT_VERSION = 1
SEGMENT_HEADER = 4096
"""Records start here."""
POINT_SPACING = 64 << 10
"""Distance in bytes between two points of a segment's sparse index."""

_MAGIC = b"ZLRAFTL1"
_CRC32 = 1
_NAME = re.compile(r"([0-9a-f]{16})-([0-9]{20})\.seg")
_PREAMBLE = struct.Struct("<8sHBBI")
_FIELDS = struct.Struct("<16sQ16sQQIIQ" + "Q" * 8)

_SEAL = struct.Struct("<QQQQQQ8xIII4x")


class BadSegment(ValueError):
    """A segment's header or seal is invalid; the message says why."""


class NewerFormat(BadSegment):
    """The file was written by a later version of this software."""

    def __init__(self, version: int) -> None:
        super().__init__(f"format version {version} is newer than {FORMAT_VERSION}")
        self.version = version


class SegmentHeader(NamedTuple):
    """The first 4096 bytes of a segment: its owner, and the complete state of the log at its start.

    :param seq: the sequence number: 1, 2, 3, … without gaps.
    :param size: the size of the file in bytes.
    :param salt: a random number in the checksums of the records, so that records of other segments are never valid.
    :param previous_end: the offset of the seal in segment ``seq - 1``; 0 in the first segment.
    :param chain: the chain value of the last record before this seal.
    :param last: the position of the log's last entry.
    :param purged: the position up to which the log was purged.
    :param state: term, vote and commit index. This copy allows older segments to be deleted.
    :param committed: entries up to this index must not be truncated.
    """

    cluster_id: bytes
    node_id: int
    incarnation: bytes
    seq: int
    size: int
    salt: int
    chain: int
    previous_end: int
    last: LogId
    purged: LogId
    state: HardState
    committed: int


class Seal(NamedTuple):
    """The last record of a full segment. It summarizes the segment, so that ``open`` need not read the rest.

    :param next_seq: the sequence number of the next segment, which must exist.
    :param floor: this segment removed all entries of earlier segments after this index.
    :param first: the index of the segment's first entry that is still in the log; ``last + 1`` if there is none.
    :param last: the index of the segment's last entry.
    :param last_term: the term of the log's last entry.
    :param points: ``(first index, offset)`` of some records, in ascending order.
    :param terms: ``(first index, term)`` of each run of entries with one term.
    :param configs: the indexes of the CONFIG entries.
    """

    next_seq: int
    floor: int
    first: int
    last: int
    last_term: int
    points: tuple[tuple[int, int], ...]
    terms: tuple[tuple[int, int], ...]
    configs: tuple[int, ...]


def segment_name(seq: int, base: int) -> str:
    """Return the file name of segment ``seq``, which starts with index ``base``."""
    return f"{seq:016x}-{base:020d}.seg"


def parse_name(name: str) -> tuple[int, int] | None:
    """Return the sequence number and base index in a segment's file name, or None if it is not such a name."""
    found = _NAME.fullmatch(name)
    if found is None:
        return None
    return int(found[1], 16), int(found[2])


def encode_header(header: SegmentHeader) -> bytes:
    """Encode a segment's header, :data:`SEGMENT_HEADER` bytes."""
    fields = _FIELDS.pack(
        header.cluster_id.ljust(16, b"\0"),
        header.node_id,
        header.incarnation,
        header.seq,
        header.size,
        header.salt,
        header.chain,
        header.previous_end,
        *header.last,
        *header.purged,
        *header.state,
        header.committed,
    )
    body = fields.ljust(SEGMENT_HEADER - _PREAMBLE.size, b"\0")

    # The checksum covers the whole header, with 0 in the place of the checksum itself.
    check = crc32(body, crc32(_PREAMBLE.pack(_MAGIC, FORMAT_VERSION, _CRC32, 0, 0)))
    return _PREAMBLE.pack(_MAGIC, FORMAT_VERSION, _CRC32, 0, check) + body


def decode_header(data: bytes) -> SegmentHeader:
    """Decode and verify a segment's header.

    :raises NewerFormat: if the header is intact, but from a later version.
    :raises BadSegment: if the header is damaged.
    """
    if len(data) != SEGMENT_HEADER:
        raise BadSegment("the file ends inside the segment header")
    magic, version, algorithm, flags, check = _PREAMBLE.unpack_from(data)
    if crc32(data[_PREAMBLE.size :], crc32(_PREAMBLE.pack(magic, version, algorithm, flags, 0))) != check:
        raise BadSegment("the segment header's checksum does not match")
    if magic == _MAGIC and version > FORMAT_VERSION:
        raise NewerFormat(version)
    if (magic, version, algorithm, flags) != (_MAGIC, FORMAT_VERSION, _CRC32, 0):
        raise BadSegment("it is not a segment of this format")

    values = _FIELDS.unpack_from(data, _PREAMBLE.size)
    cluster_id, node_id, incarnation, seq, size, salt, chain, previous_end = values[:8]
    if not any(cluster_id):
        cluster_id = b""  # the node did not belong to a cluster yet
    return SegmentHeader(
        cluster_id=cluster_id,
        node_id=node_id,
        incarnation=incarnation,
        seq=seq,
        size=size,
        salt=salt,
        chain=chain,
        previous_end=previous_end,
        last=LogId(*values[8:10]),
        purged=LogId(*values[10:12]),
        state=HardState(*values[12:15]),
        committed=values[15],
    )


def encode_seal(seal: Seal) -> bytes:
    """Encode a SEAL record's payload."""
    count = seal.last - seal.first + 1
    head = _SEAL.pack(
        seal.next_seq,
        count,
        seal.floor,
        seal.first,
        seal.last,
        seal.last_term,
        len(seal.points),
        len(seal.terms),
        len(seal.configs),
    )

    numbers: list[int] = []
    for pair in seal.points + seal.terms:
        numbers.extend(pair)
    numbers.extend(seal.configs)
    return head + struct.pack(f"<{len(numbers)}Q", *numbers)


def decode_seal(payload: bytes) -> Seal:
    """Decode a SEAL record's verified payload.

    :raises BadSegment: if the seal is inconsistent.
    """
    if len(payload) < _SEAL.size:
        raise BadSegment("the seal is too short")
    next_seq, count, floor, first, last, last_term, points, terms, configs = _SEAL.unpack_from(payload)
    pairs = points + terms
    total = 2 * pairs + configs
    if len(payload) != _SEAL.size + 8 * total:
        raise BadSegment("the seal has the wrong length")
    if count != last - first + 1:
        raise BadSegment(f"the seal counts {count} entries from {first} to {last}")

    # Each point and each run of a term is a pair of numbers. The indexes of the CONFIG entries follow the pairs.
    numbers = struct.unpack_from(f"<{total}Q", payload, _SEAL.size)
    pairs_end = 2 * pairs
    paired = tuple((numbers[at], numbers[at + 1]) for at in range(0, pairs_end, 2))
    return Seal(next_seq, floor, first, last, last_term, paired[:points], paired[points:], numbers[pairs_end:])


def seal_bound(points: int, terms: int, configs: int) -> int:
    """Return the maximum size of a seal's record."""
    return record_bound(_SEAL.size + 8 * (2 * (points + terms) + configs))


class Segment:
    """The state of one segment in memory: a few KiB, regardless of the number of entries.

    The segment has the log's entries ``first`` to ``last``. To find an entry, start at the last point of the sparse
    index that is not after it. All entries up to the next point follow there without a gap.
    """

    def __init__(self, path: str, header: SegmentHeader) -> None:
        self.path = path
        self.header = header
        self.sealed = False
        self.first = header.last.index + 1
        self.last = header.last.index
        self.floor = header.last.index
        """The entries of earlier segments count only up to this index, because this segment has removed the others."""
        self.end = SEGMENT_HEADER
        """The offset for the next record; in a sealed segment, the offset of the seal."""
        self.seal_bytes = 0
        self.chain = header.chain
        self.terms: list[tuple[int, int]] = []
        self.configs: list[int] = []
        self._point_indexes = array("Q")
        self._point_offsets = array("Q")
        self._point_due = SEGMENT_HEADER
        """The first batch at or after this offset becomes the next point of the sparse index."""

    def cut(self, last: int) -> None:
        """Remove the entries after ``last``, starting from the end."""
        if self.last > last:
            self.last = max(last, self.first - 1)
        while self.terms and self.terms[-1][0] > last:
            self.terms.pop()
        while self.configs and self.configs[-1] > last:
            self.configs.pop()
        while self._point_indexes and self._point_indexes[-1] > last:
            self._point_indexes.pop()
            self._point_offsets.pop()
        # In the file, the next entry does not directly follow the remaining ones, so it needs a point of its own.
        self._point_due = 0

    def restart(self, last: int) -> None:
        """Continue after ``last``, which is before the segment's first entry."""
        self.floor = min(self.floor, last)
        self.first = last + 1
        self.last = last

    def add(self, batch: Batch, offset: int) -> None:
        """Add the entries of a record at ``offset``."""
        for first, term in batch.terms:
            if not self.terms or self.terms[-1][1] != term:
                self.terms.append((first, term))
        self.configs += batch.configs
        self.last = batch.last

        if offset >= self._point_due:
            self._point_indexes.append(batch.first)
            self._point_offsets.append(offset)
            self._point_due = offset + POINT_SPACING

    def locate(self, index: int) -> tuple[int, int]:
        """Return the offset from which to read to find an entry, and the last index that can be found from there.

        :raises StorageCorrupt: if the segment claims the entry, but has no record with it.
        """
        at = bisect_right(self._point_indexes, index) - 1
        if at < 0:
            raise StorageCorrupt(self.path, SEGMENT_HEADER, f"entry {index} is missing", index, self.last)

        following = at + 1
        if following < len(self._point_indexes):
            limit = self._point_indexes[following] - 1
        else:
            limit = self.last
        return self._point_offsets[at], limit

    def tail_start(self, size: int) -> int:
        """Return the index of the first point that is followed by at most ``size`` bytes of records."""
        for index, offset in zip(self._point_indexes, self._point_offsets, strict=True):
            if self.end - offset <= size:
                return index
        return self.last + 1

    def seal_size(self, points: int, terms: int, configs: int) -> int:
        """Return the maximum size of the seal after adding these numbers of points, term runs and CONFIG entries."""
        return seal_bound(len(self._point_indexes) + points, len(self.terms) + terms, len(self.configs) + configs)

    def seal(self, last: LogId) -> Seal:
        """Return the seal for the current state of the segment."""
        return Seal(
            next_seq=self.header.seq + 1,
            floor=self.floor,
            first=self.first,
            last=self.last,
            last_term=last.term,
            points=tuple(zip(self._point_indexes, self._point_offsets, strict=True)),
            terms=tuple(self.terms),
            configs=tuple(self.configs),
        )

    def apply_seal(self, seal: Seal) -> None:
        """Set this segment's state from its seal."""
        self.sealed = True
        self.floor = seal.floor
        self.first = seal.first
        self.last = seal.last
        self.terms = list(seal.terms)
        self.configs = list(seal.configs)
        self._point_indexes = array("Q", [index for index, _ in seal.points])
        self._point_offsets = array("Q", [offset for _, offset in seal.points])
