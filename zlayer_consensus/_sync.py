"""Making an open file or directory durable, on Linux and on macOS.

macOS has no ``fdatasync``, and its ``fsync`` leaves the data in the drive's cache; ``F_FULLFSYNC`` flushes that cache.
Where a file system does not support it, as on a network share, the error is raised: no weaker call takes its place.
"""

from __future__ import annotations

import fcntl
import os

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
