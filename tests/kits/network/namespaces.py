"""The system calls for Linux namespaces. The module ``os`` has them only from Python 3.12 on."""

from __future__ import annotations

import ctypes
import os

__all__ = ["LIBC", "MOUNTS", "NETWORK", "PROCESSES", "USERS", "setns", "unshare"]

LIBC = ctypes.CDLL(None, use_errno=True)
MOUNTS, USERS, PROCESSES, NETWORK = 0x00020000, 0x10000000, 0x20000000, 0x40000000


def unshare(kinds: int) -> None:
    """Move the calling thread to new namespaces."""
    _check(LIBC.unshare(kinds))


def setns(descriptor: int, kind: int) -> None:
    """Move the calling thread to the namespace that an open file refers to."""
    _check(LIBC.setns(descriptor, kind))


def _check(result: int) -> None:
    if result:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
