"""The size of a file system, and its free space."""

from __future__ import annotations

import shutil
from typing import Final

UNLIMITED_BYTES: Final = 1 << 60
"""Stands for the size of a file system that reports 0: a tmpfs without a limit, ramfs, and some that use FUSE."""


def total_bytes(path: str) -> int:
    """Return the size of the file system that has a path."""
    return shutil.disk_usage(path).total or UNLIMITED_BYTES


def free_bytes(path: str) -> int:
    """Return how many bytes an ordinary user may still write to the file system that has a path."""
    usage = shutil.disk_usage(path)
    if not usage.free and not usage.total:
        return UNLIMITED_BYTES
    return usage.free
