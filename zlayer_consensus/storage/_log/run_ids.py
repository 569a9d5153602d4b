"""The file with a data directory's start count and run ids, and the newest known run ids of other nodes.

It has two slots, written alternately, in space that was allocated when the directory was created. So an interrupted
write leaves the other slot intact, and a node can start on a full disk.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Mapping
from dataclasses import dataclass, field, replace
from zlib import crc32

from msgspec import Struct, structs

from ..._encoding.cbor import dumps, loads
from ..._encoding.validation import U64, validate
from ...errors import StorageCorrupt
from ...raft import NO_RUN_ID, NONCE_BYTES, RunId
from .._file_operations import replacing
from .._files import IFile, IFileSystem

RUN_IDS_NAME = "run_ids"

_MAGIC = b"ZLRUNID1"
_VERSION = 1
_HEAD = struct.Struct("<8sHHII")
_SLOT_BYTES = 8 << 10
"""The size of each of the two slots in bytes."""
_MAX_KNOWN_NODES = 80
"""Maximum number of other nodes whose run ids are kept, limited by the size of a slot."""


@dataclass(frozen=True, slots=True)
class RunIdRecord:
    """The file's content.

    :param number: the number of writes to the file so far.
    :param run_id: the id of the directory's newest run.
    :param known_run_ids: the newest known run id of each other node, by incarnation.
    :param both_readable: whether both slots are readable. If not, the unreadable one may have held a later run.
    """

    number: int = 0
    run_id: RunId = NO_RUN_ID
    known_run_ids: Mapping[bytes, RunId] = field(default_factory=dict)
    both_readable: bool = True

    def next_run_id(self, random_bytes: Callable[[int], bytes]) -> RunIdRecord:
        """Return the file's content for the next run.

        If one slot is unreadable, the count skips the run that it may have held, whose id is unknown.
        """
        skipped = 0 if self.both_readable else 1
        run_id = self.run_id.next(random_bytes(NONCE_BYTES), skipped)
        return replace(self, run_id=run_id, both_readable=True)


def make_run_ids(file_system: IFileSystem, directory: str) -> None:
    """Create or replace the file durably, with all space allocated that it will ever need."""
    with replacing(file_system, f"{directory}/{RUN_IDS_NAME}") as file:
        file.zero(0, 2 * _SLOT_BYTES)
        for number in range(2):
            _write(file, RunIdRecord(number))


def read_run_ids(file_system: IFileSystem, directory: str) -> RunIdRecord:
    """Read the newer of the file's two slots, or the only readable one.

    :raises StorageCorrupt: if neither slot is readable, or the file is missing.
    """
    path = f"{directory}/{RUN_IDS_NAME}"
    if not file_system.exists(path):
        raise StorageCorrupt(path, 0, "the file with the run ids of this data directory is missing")

    data = file_system.read(path, 0, 2 * _SLOT_BYTES)
    slots = [_decode(data[:_SLOT_BYTES]), _decode(data[_SLOT_BYTES:])]
    readable = [record for record in slots if record is not None]
    if not readable:
        raise StorageCorrupt(path, 0, "both copies of the run ids are damaged")

    newest = max(readable, key=lambda record: record.number)
    return replace(newest, both_readable=len(readable) == 2)


class RunIdFile:
    """The file, open for writing during a new run. The run is recorded only when something is saved.

    :raises StorageCorrupt: see :func:`read_run_ids`.
    """

    def __init__(self, file_system: IFileSystem, directory: str, random_bytes: Callable[[int], bytes]) -> None:
        self.record = read_run_ids(file_system, directory).next_run_id(random_bytes)
        self._is_run_saved = False
        # The file stays open, so that ``save_run_ids`` cannot fail for lack of a file descriptor.
        self._file = file_system.open(f"{directory}/{RUN_IDS_NAME}")

    def save_run(self) -> None:
        """Record the run durably, unless that was done."""
        if not self._is_run_saved:
            self.save_run_ids(self.record.known_run_ids)

    def save_run_ids(self, known_run_ids: Mapping[bytes, RunId]) -> None:
        """Save the run, and the run ids of other nodes, durably. If there is no room for all, the last are kept."""
        kept = dict(list(known_run_ids.items())[-_MAX_KNOWN_NODES:])
        record = replace(self.record, number=self.record.number + 1, known_run_ids=kept)
        _write(self._file, record)
        self._file.sync()
        self.record = record
        self._is_run_saved = True

    def close(self) -> None:
        """Close the file. Idempotent."""
        self._file.close()


class _Slot(Struct):
    """A :class:`RunIdRecord` as it is encoded. ``known`` has the incarnation and the run id of each other node."""

    number: U64
    count: U64
    ids: bytes
    known: list[tuple[bytes, U64, bytes]]


def _write(file: IFile, record: RunIdRecord) -> None:
    known = [(incarnation, *run_id) for incarnation, run_id in record.known_run_ids.items()]
    body = dumps(structs.asdict(_Slot(record.number, *record.run_id, known)))
    head = _HEAD.pack(_MAGIC, _VERSION, 0, len(body), crc32(body, _VERSION))
    assert len(head) + len(body) <= _SLOT_BYTES

    slot = record.number % 2
    file.write(slot * _SLOT_BYTES, head + body)


def _decode(slot: bytes) -> RunIdRecord | None:
    """Return the content of a slot, or None if it cannot be read."""
    if len(slot) < _HEAD.size:
        return None
    magic, version, reserved, length, check = _HEAD.unpack_from(slot)
    body = slot[_HEAD.size : _HEAD.size + length]
    if (magic, version, reserved) != (_MAGIC, _VERSION, 0) or crc32(body, version) != check:
        return None

    try:
        found = validate(loads(body), _Slot)
    except ValueError:
        return None
    known_run_ids = {incarnation: RunId(count, ids) for incarnation, count, ids in found.known}
    return RunIdRecord(found.number, RunId(found.count, found.ids), known_run_ids)
