"""Helpers for tests of log stores: stores on a simulated disk, entries, and access to results and files."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, TypeVar, cast

from twisted.internet.defer import Deferred
from twisted.logger import ILogObserver, LogEvent, Logger
from twisted.python.failure import Failure
from zope.interface import implementer

from zlayer_consensus.raft import Entry, EntryKind, LogWrite, RecoveredState
from zlayer_consensus.storage import FileLogStore, IFileSystem, ILogStore, InlineExecutor
from zlayer_consensus.storage._log.record import SECTOR, RecordHeader, mark_position, parse_header
from zlayer_consensus.storage._log.segment import SEGMENT_HEADER, decode_header
from zlayer_consensus.testing import SimulatedFileSystem

T = TypeVar("T")

DIRECTORY = "/log"
WAL = f"{DIRECTORY}/wal"
SMALL = 16 << 10
"""Segments so small that a few writes fill one."""


@implementer(ILogObserver)
def _ignore(_event: LogEvent) -> None:
    pass


SILENT = Logger(observer=_ignore)
"""A logger for stores that often refuse to open, or log fields that trial's observer cannot format."""


def result(deferred: Deferred[T]) -> T:
    """Return the result of a Deferred that has fired, or raise its error."""
    found: list[Any] = []
    _ = deferred.addBoth(found.append)
    if not found:
        raise AssertionError("the Deferred has not fired")
    if isinstance(found[0], Failure):
        found[0].raiseException()
    return cast(T, found[0])


def store(file_system: IFileSystem, node_id: int = 1, **options: Any) -> FileLogStore:
    """Create a file store on a simulated disk, with small segments, whose calls complete at once."""
    options.setdefault("executor", InlineExecutor())
    options.setdefault("segment_bytes", SMALL)
    options.setdefault("random_bytes", random.Random(f"salts of {node_id}").randbytes)
    return FileLogStore(DIRECTORY, node_id, file_system=file_system, **options)


def opened(file_system: IFileSystem, **options: Any) -> tuple[FileLogStore, RecoveredState]:
    """Create a file store and open it."""
    made = store(file_system, **options)
    return made, result(made.open())


@contextmanager
def log_on(file_system: IFileSystem, **options: Any) -> Iterator[tuple[FileLogStore, RecoveredState]]:
    """Open a file store, and close it at the end of the block."""
    made, start = opened(file_system, **options)
    yield made, start
    result(made.close())


def entry(index: int, term: int = 1, payload: bytes = b"", kind: int = EntryKind.COMMAND, time_ms: int = 0) -> Entry:
    """Create an entry whose payload is unique to its term and index."""
    return Entry.make(index, term, kind, payload or f"{term}-{index};".encode() * 20, time_ms or 1000 + index, index)


def entries(first: int, last: int, term: int = 1) -> tuple[Entry, ...]:
    """Create the entries from ``first`` to ``last``."""
    return tuple(entry(index, term) for index in range(first, last + 1))


def append(log: ILogStore, first: int, last: int, term: int = 1) -> None:
    """Append entries durably."""
    result(log.write(LogWrite(entries=entries(first, last, term))))


def content(log: ILogStore, start: RecoveredState) -> list[Entry]:
    """Read all entries of a store."""
    first = start.purged.index + 1
    if start.last.index < first:
        return []
    return result(log.read(first, start.last.index, 1 << 62))


def writes(disk: SimulatedFileSystem) -> list[tuple[str, str]]:
    """List the recorded file operations, with base names instead of paths."""
    return [(operation, path.rpartition("/")[2]) for operation, path in disk.operations]


def segments(disk: SimulatedFileSystem) -> list[str]:
    """List the segment files, oldest first."""
    return [f"{WAL}/{name}" for name in disk.list(WAL) if name.endswith(".seg")]


def records_in(data: bytes) -> list[RecordHeader]:
    """List the headers of a segment's records."""
    salt = decode_header(data[:SEGMENT_HEADER]).salt
    found, at = [], SEGMENT_HEADER
    while at < len(data):
        sector = data[at : at + SECTOR]
        if any(sector):
            found.append(parse_header(sector, at, salt))
            at += found[-1].size
        elif at == mark_position(at):
            break
        else:
            at = mark_position(at)
    return found


def records(disk: SimulatedFileSystem, path: str) -> list[RecordHeader]:
    """List the headers of the records in a segment file."""
    return records_in(disk.read(path, 0, disk.size(path)))


def copied(disk: SimulatedFileSystem) -> SimulatedFileSystem:
    """Return a copy of the disk as it would be after a power failure."""
    return disk.crash("none")
