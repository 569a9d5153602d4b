"""A fuzz target for log segments that are damaged but have correct checksums, as a bug or an attacker could write."""

from __future__ import annotations

import struct
from contextlib import suppress
from functools import cache
from zlib import crc32

from tests.kits.storage.log_store import SILENT, SMALL, append, content, entries, opened, result, segments, store
from zlayer_consensus.errors import StorageCorrupt, WrongIdentity
from zlayer_consensus.raft import EntryKind, HardState, LogId, LogWrite
from zlayer_consensus.storage._log.record import RECORD_HEADER, SECTOR, mark_position, record_size
from zlayer_consensus.storage._log.segment import SEGMENT_HEADER, decode_header
from zlayer_consensus.testing import SimulatedFileSystem

__all__ = ["open_log", "segment_seeds"]

_HEAD = struct.Struct("<4sBBHIIQQQI")
"""A record's header before its own checksums; it ends with position and checksum of the payload."""


@cache
def _disk() -> SimulatedFileSystem:
    """A log of three segments, with all kinds of operations."""
    disk = SimulatedFileSystem()
    log, _ = opened(disk)
    for first in range(1, 120, 4):
        append(log, first, first + 3)
    result(log.write(LogWrite(truncate_after=117, entries=entries(118, 130, 2), hard_state=HardState(2, 1, 100))))
    result(log.purge(LogId(1, 20)))
    result(log.write(LogWrite(entries=(entries(131, 131, 2)[0]._replace(kind=EntryKind.NOOP),))))
    result(log.close())
    return disk


def segment_seeds() -> list[bytes]:
    """Return the contents of each segment, prefixed with its number."""
    disk = _disk()
    return [bytes([number]) + disk.peek(path, 0, SMALL).rstrip(b"\0") for number, path in enumerate(segments(disk))]


def open_log(data: bytes) -> None:
    """Open and read a log in which one segment is replaced."""
    disk = _disk().crash("all")
    paths = segments(disk)
    disk.corrupt(paths[data[0] % len(paths)] if data else paths[0], 0, _sealed(data[1 : SMALL + 1].ljust(SMALL, b"\0")))
    log = store(disk)
    log.log = SILENT
    try:
        with suppress(StorageCorrupt, WrongIdentity):
            content(log, result(log.open()))
    finally:
        result(log.close())


def _sealed(segment: bytes) -> bytes:
    """Correct the checksums of a segment's header and records."""
    data = bytearray(segment)
    data[12:16] = bytes(4)
    data[12:16] = crc32(data[:SEGMENT_HEADER]).to_bytes(4, "little")
    try:
        header = decode_header(bytes(data[:SEGMENT_HEADER]))
    except ValueError:
        return bytes(data)
    at, chain = SEGMENT_HEADER, header.chain
    while at + SECTOR <= len(data):
        if not any(data[at : at + SECTOR]):
            if at == mark_position(at):
                break
            at = mark_position(at)
            continue
        [length] = struct.unpack_from("<I", data, at + 8)
        payload = data[at + RECORD_HEADER : at + RECORD_HEADER + length]
        struct.pack_into("<QI", data, at + _HEAD.size - 12, at, crc32(payload))
        checks = at + _HEAD.size
        chain = crc32(data[at:checks], chain ^ header.salt)
        struct.pack_into("<I", data, checks, chain)
        struct.pack_into("<I", data, checks + 4, crc32(data[at : checks + 4], header.salt))
        at += record_size(length)
    return bytes(data)
