"""Sequences of file-system calls that the log, the snapshots and the restore of a backup share. All of them block."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from contextlib import contextmanager

from ..errors import StorageFailed
from ._files import IFile, IFileSystem


@contextmanager
def synced(file: IFile) -> Iterator[IFile]:
    """Sync a file after the block has written to it. Close it in any case."""
    try:
        yield file
        file.sync()
    finally:
        file.close()


@contextmanager
def closed_on_error(file: IFile) -> Iterator[None]:
    """Close a file if the block raises an exception. Otherwise the file stays open, for its next owner."""
    try:
        yield
    except Exception:
        file.close()
        raise


@contextmanager
def replacing(files: IFileSystem, path: str) -> Iterator[IFile]:
    """Create or replace a file durably and atomically: after a crash, either the old or the new one exists."""
    temporary = f"{path}.tmp"
    if files.exists(temporary):
        files.remove(temporary)
    with synced(files.create(temporary)) as file:
        yield file
    files.rename(temporary, path)
    sync_parent(files, path)


def sync_parent(files: IFileSystem, path: str) -> None:
    """Make the name of a file or directory durable."""
    files.sync_dir(posixpath.dirname(path) or ".")


def remove_tree(files: IFileSystem, path: str) -> None:
    """Delete a file, or a directory with its contents."""
    try:
        names = files.list(path)
    except StorageFailed:
        names = []  # the path is a file; if the error had another cause, the removal below fails as well
    for name in names:
        remove_tree(files, f"{path}/{name}")
    files.remove(path)
