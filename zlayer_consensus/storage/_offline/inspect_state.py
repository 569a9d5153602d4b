"""Finds the configuration in a data directory, which may be damaged, without changing it. Its node may be running."""

from __future__ import annotations

from collections.abc import Iterator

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
    snapshots, _ = list_snapshots(files, directory)
    for snapshot in snapshots:
        if snapshot.manifest is not None:
            return snapshot.manifest.point.membership

    for change in _changes(files, directory):
        if isinstance(change, Entry) and change.kind == EntryKind.CONFIG:
            return Membership.decode(change.payload)
    return None


def _changes(files: IFileSystem, directory: str) -> Iterator[Entry | Operation]:
    """Yield the entries and other operations of all intact records, in the order in which they were written."""
    for segment in list_segments(files, directory):
        if segment.header is None:
            continue
        try:
            for record in scan_records(files, segment.path, segment.header):
                if record.payload is not None and record.header is not None and record.header.type == BATCH:
                    yield from walk_payload(record.payload)
        except StorageFailed:
            if files.exists(segment.path):  # otherwise it was purged
                raise
