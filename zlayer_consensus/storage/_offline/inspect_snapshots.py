"""Inspects the snapshots of a data directory without opening it."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from dataclasses import dataclass

from ...errors import StorageCorrupt, StorageError
from ...raft import LogId
from .._files import IFileSystem
from .._interfaces import Manifest
from .._snapshots.files import SnapshotDirectory, is_leftover
from .._snapshots.parts import verify_part


@dataclass(frozen=True, slots=True)
class SnapshotFile:
    """A published snapshot, or another item in the directory of snapshots.

    :param path: the directory of the snapshot.
    :param position: the log position of the snapshot; None if the name is not that of a snapshot.
    :param manifest: the manifest; None if it is damaged, or a part is missing or has the wrong size.
    :param damage: the reason if there is no manifest.
    """

    path: str
    position: LogId | None
    manifest: Manifest | None
    damage: StorageCorrupt | None = None


def list_snapshots(files: IFileSystem, directory: str) -> tuple[list[SnapshotFile], list[str]]:
    """Return the snapshots with verified manifests, oldest first, and the leftovers that opening would delete.

    Items whose names are not snapshot names come first.
    """
    store = SnapshotDirectory(files, directory)
    names = files.list(store.root) if files.exists(store.root) else []

    found: list[SnapshotFile] = []
    known: list[str] = []
    for name in names:
        try:
            store.positions([name])
        except StorageCorrupt as damage:
            found.append(SnapshotFile(posixpath.join(store.root, name), None, None, damage))
        else:
            known.append(name)

    for position in store.positions(known):
        path = store.path_of(position)
        try:
            found.append(SnapshotFile(path, position, store.load(position)))
        except StorageCorrupt as damage:
            # A running node may have deleted the snapshot since the listing.
            if files.exists(path):
                found.append(SnapshotFile(path, position, None, damage))
        except StorageError:
            if files.exists(path):
                raise

    leftovers = [posixpath.join(store.root, name) for name in names if is_leftover(name)]
    return found, leftovers


def verify_parts(files: IFileSystem, snapshot: SnapshotFile) -> Iterator[int]:
    """Verify the parts of a snapshot with a valid manifest one by one, and yield the size of each.

    :raises StorageCorrupt: at the first part that does not match the manifest.
    """
    manifest = snapshot.manifest
    assert manifest is not None
    for part, (size, _) in enumerate(manifest.parts):
        verify_part(files, posixpath.join(snapshot.path, str(part)), manifest, part)
        yield size
