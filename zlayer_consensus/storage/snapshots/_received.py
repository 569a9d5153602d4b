"""Finds an interrupted transfer after a restart, so that it can continue. Everything here blocks.

The directory of a transfer contains the received parts, and the manifest that the leader announced. A part gets its
final name when it is complete, verified and synced, so such a part is as safe as a published one. The part in progress
has a temporary name. After a restart, its bytes are written again, because the last sync may have failed, and the page
cache then hides this. They are verified when the part is complete.
"""

from __future__ import annotations

import posixpath
from collections.abc import Iterable
from typing import NamedTuple

from ..files import IFileSystem
from ..interfaces import Manifest
from .format import MAX_MANIFEST_FILE, ManifestDamage, seal_manifest, unseal_manifest

ANNOUNCED = "announced"
PARTIAL_SUFFIX = ".part"
"""The suffix of an incomplete part's name."""


class Received(NamedTuple):
    """An interrupted transfer.

    :param path: the directory of the transfer.
    :param manifest: the announced manifest.
    :param parts: number of complete parts, counted from the first one.
    :param more: number of bytes received of the next part; always less than its size.
    """

    path: str
    manifest: Manifest
    parts: int
    more: int


def announce(files: IFileSystem, directory: str, manifest: Manifest) -> None:
    """Save the manifest of a new transfer durably in its empty directory."""
    file = files.create(posixpath.join(directory, ANNOUNCED))
    try:
        file.write(0, seal_manifest(manifest))
        file.sync()
    finally:
        file.close()
    files.sync_dir(directory)
    files.sync_dir(posixpath.dirname(directory))


def find_received(files: IFileSystem, paths: Iterable[str], newest: int) -> Received | None:
    """Return the transfer of the latest snapshot in these directories, if it is later than index ``newest``, else None.

    Unreadable and empty transfers are ignored. Nothing is changed.
    """
    found: Received | None = None
    for path in paths:
        received = _read_transfer(files, path)
        if received is not None and received.manifest.point.last.index > newest:
            newest, found = received.manifest.point.last.index, received
    return found


def _read_transfer(files: IFileSystem, path: str) -> Received | None:
    announced = posixpath.join(path, ANNOUNCED)
    if not files.exists(announced):
        return None
    try:
        manifest = unseal_manifest(files.read(announced, 0, MAX_MANIFEST_FILE))
    except ManifestDamage:
        return None
    whole = more = 0
    for part, (size, _) in enumerate(manifest.parts):
        part_path = posixpath.join(path, str(part))
        if not files.exists(part_path) or files.size(part_path) != size:
            if files.exists(part_path + PARTIAL_SUFFIX):
                more = min(files.size(part_path + PARTIAL_SUFFIX), size - 1)  # the last byte triggers the verification
            break
        whole = part + 1
    return Received(path, manifest, whole, more) if whole or more else None


def tidy(files: IFileSystem, received: Received) -> None:
    """Delete the files in a transfer's directory that cannot be used."""
    kept = {ANNOUNCED, *map(str, range(received.parts))}
    if received.more:
        kept.add(f"{received.parts}{PARTIAL_SUFFIX}")
    for name in files.list(received.path):
        if name not in kept:
            files.remove(posixpath.join(received.path, name))
