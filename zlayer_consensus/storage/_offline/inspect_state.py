"""Finds the state in a data directory, without changing it. Its node may be running."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from ...errors import StorageFailed
from ...raft import Entry, EntryKind, Membership
from .._files import IFileSystem
from .._interfaces import Manifest
from .._log.record import BATCH, Operation, Reset, Truncate, walk_payload
from .._snapshots.parts import BLOCK_BYTES, PartsReader
from .backup import LOG_START, SavedState
from .inspect_log import list_segments, scan_records
from .inspect_snapshots import list_snapshots


def saved_state(files: IFileSystem, directory: str) -> SavedState:
    """Return the newest snapshot that has a valid manifest, and the entries after it, committed or not.

    This reads the whole log, and skips what is damaged. The chunks raise ``StorageError`` if they cannot be read.

    :raises StorageFailed: if a file cannot be read.
    """
    point, chunks = LOG_START, None
    for each in list_snapshots(files, directory)[0]:
        if each.manifest is not None:
            point, chunks = each.manifest.point, _chunks(files, each.path, each.manifest)
    return SavedState(point, chunks, _entries(files, directory, point.last.index))


def any_membership(files: IFileSystem, directory: str) -> Membership | None:
    """Return a configuration of the cluster: that of a snapshot, or else the first one in the log.

    :raises StorageFailed: if a file cannot be read.
    """
    points = (each.manifest.point for each in list_snapshots(files, directory)[0] if each.manifest is not None)
    entries = (each for each in _changes(files, directory) if isinstance(each, Entry))
    logged = (Membership.decode(each.payload) for each in entries if each.kind == EntryKind.CONFIG)
    return next(chain((each.membership for each in points), logged), None)


def _chunks(files: IFileSystem, path: str, manifest: Manifest) -> Iterator[bytes]:
    yield from chain.from_iterable(iter(PartsReader(files, path, manifest, BLOCK_BYTES).chunks, []))


def _entries(files: IFileSystem, directory: str, after: int) -> list[Entry]:
    """Return the entries after an index, without those that were truncated."""
    found: list[Entry] = []
    for change in _changes(files, directory):
        if isinstance(change, Reset):
            found.clear()
        elif isinstance(change, Entry | Truncate):
            kept = change.index - 1 if isinstance(change, Entry) else change.last
            while found and found[-1].index > kept:
                found.pop()
            if isinstance(change, Entry) and change.index > after:
                found.append(change)
    return found


def _changes(files: IFileSystem, directory: str) -> Iterator[Entry | Operation]:
    for segment in list_segments(files, directory):
        try:
            for record in scan_records(files, segment.path, segment.header) if segment.header else ():
                if record.payload is not None and record.header is not None and record.header.type == BATCH:
                    yield from walk_payload(record.payload)
        except StorageFailed:
            if files.exists(segment.path):  # otherwise it was purged
                raise
