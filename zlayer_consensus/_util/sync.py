"""Making files and directories durable, on Linux and on macOS.

macOS has no ``fdatasync``, and its ``fsync`` leaves the data in the drive's cache; ``F_FULLFSYNC`` flushes that cache.
Where a file system does not support it, as on a network share, the error is raised: no weaker call takes its place.
"""

from __future__ import annotations

import fcntl
import os
import tempfile

_FULL_SYNC: int | None = getattr(fcntl, "F_FULLFSYNC", None)


def sync_file(fd: int) -> None:
    """Make a file or directory durable, with all its metadata."""
    if _FULL_SYNC is None:
        os.fsync(fd)
    else:
        fcntl.fcntl(fd, _FULL_SYNC)


def sync_data(fd: int) -> None:
    """Make a file's content and size durable. This is faster than :func:`sync_file` on Linux."""
    if _FULL_SYNC is None:
        os.fdatasync(fd)
    else:
        fcntl.fcntl(fd, _FULL_SYNC)


def replace_file(path: str, data: bytes, mode: int = 0o644) -> None:
    """Write a file, durably. If it exists, a crash leaves either its old or its new content.

    :param mode: its permissions.
    """
    fd, temporary = tempfile.mkstemp(".tmp", f"{os.path.basename(path)}.", os.path.dirname(os.path.abspath(path)))
    try:
        with os.fdopen(fd, "wb") as file:
            os.fchmod(fd, mode)
            file.write(data)
            file.flush()
            sync_file(file.fileno())
        os.rename(temporary, path)
    except BaseException:
        os.remove(temporary)
        raise
    sync_directory_of(path)


def sync_directory_of(path: str) -> None:
    """Make a file's directory entry durable."""
    fd = os.open(os.path.dirname(os.path.abspath(path)), os.O_RDONLY | os.O_DIRECTORY)
    try:
        sync_file(fd)
    finally:
        os.close(fd)
