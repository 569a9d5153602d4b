"""Finds the cluster's configuration in a data directory, without changing it. Its node may be running."""

from __future__ import annotations

from collections.abc import Iterator

from ...errors import StorageFailed
from ...raft import Entry, EntryKind, Membership
from .._files import IFileSystem
from .._log.record import BATCH, Operation, Reset, Truncate, walk_payload
from .inspect_log import list_segments, scan_records
from .inspect_snapshots import list_snapshots


def newest_membership(files: IFileSystem, directory: str) -> Membership:
    """Return the newest configuration in the log or a snapshot, committed or not; an empty one if there is none.

    This reads the whole log, and skips what is damaged.

    :raises StorageFailed: if a file cannot be read.
    """
    configs: list[Entry] = []
    for change in _changes(files, directory):
        if isinstance(change, Reset):
            configs.clear()
        elif isinstance(change, Entry | Truncate):
            kept = change.index - 1 if isinstance(change, Entry) else change.last
            while configs and configs[-1].index > kept:
                configs.pop()
            if isinstance(change, Entry) and change.kind == EntryKind.CONFIG:
                configs.append(change)
    # The snapshots come second: one of them has what a running node has purged from its log meanwhile.
    points = [each.manifest.point for each in list_snapshots(files, directory)[0] if each.manifest is not None]
    if points and not (configs and configs[-1].index > points[-1].last.index):
        return points[-1].membership
    return Membership.decode(configs[-1].payload) if configs else Membership()


def _changes(files: IFileSystem, directory: str) -> Iterator[Entry | Operation]:
    for segment in list_segments(files, directory):
        try:
            for record in scan_records(files, segment.path, segment.header) if segment.header else ():
                if record.payload is not None and record.header is not None and record.header.type == BATCH:
                    yield from walk_payload(record.payload)
        except StorageFailed:
            if files.exists(segment.path):  # otherwise it was purged
                raise
