"""Finds the configuration in a data directory, which may be damaged, without changing it. Its node may be running."""

from __future__ import annotations

from collections.abc import Iterator
from itertools import chain

from ...errors import StorageFailed
from ...raft import Entry, EntryKind, Membership
from .._files import IFileSystem
from .._log.record import BATCH, Operation, walk_payload
from .inspect_log import list_segments, scan_records
from .inspect_snapshots import list_snapshots


def any_membership(files: IFileSystem, directory: str) -> Membership | None:
    """Return a configuration of the cluster: that of a snapshot, or else the first one in the log.

    :raises StorageFailed: if a file cannot be read.
    """
    points = (each.manifest.point for each in list_snapshots(files, directory)[0] if each.manifest is not None)
    entries = (each for each in _changes(files, directory) if isinstance(each, Entry))
    logged = (Membership.decode(each.payload) for each in entries if each.kind == EntryKind.CONFIG)
    return next(chain((each.membership for each in points), logged), None)


def _changes(files: IFileSystem, directory: str) -> Iterator[Entry | Operation]:
    for segment in list_segments(files, directory):
        try:
            for record in scan_records(files, segment.path, segment.header) if segment.header else ():
                if record.payload is not None and record.header is not None and record.header.type == BATCH:
                    yield from walk_payload(record.payload)
        except StorageFailed:
            if files.exists(segment.path):  # otherwise it was purged
                raise
