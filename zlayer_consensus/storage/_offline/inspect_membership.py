"""Finds the cluster's configuration in a data directory, without changing it. Its node may be running."""

from __future__ import annotations

from collections.abc import Iterator

from ...errors import StorageFailed
from ...raft import Entry, EntryKind, Membership
from .._files import IFileSystem
from .._log.record import BATCH, Operation, Reset, Truncate, walk_payload
from .inspect_log import list_segments, scan_records
from .inspect_snapshots import list_snapshots


def needed_memberships(files: IFileSystem, directory: str) -> list[Membership]:
    """Return the configuration of the newest snapshot, and those after it in the log, committed or not, in order.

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
    after = points[-1].last.index if points else 0
    later = [Membership.decode(each.payload) for each in configs if each.index > after]
    return [*(each.membership for each in points[-1:]), *later]


def _changes(files: IFileSystem, directory: str) -> Iterator[Entry | Operation]:
    for segment in list_segments(files, directory):
        try:
            for record in scan_records(files, segment.path, segment.header) if segment.header else ():
                if record.payload is not None and record.header is not None and record.header.type == BATCH:
                    yield from walk_payload(record.payload)
        except StorageFailed:
            if files.exists(segment.path):  # otherwise it was purged
                raise
