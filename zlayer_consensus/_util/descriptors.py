"""Recognizes descriptors. A program that becomes a daemon closes all of them, and then reuses their numbers."""

from __future__ import annotations

import errno
import os


def identity_of(descriptor: int) -> tuple[int, int] | None:
    """Return what identifies the socket, pipe or file of a descriptor; None if that is closed."""
    try:
        found = os.fstat(descriptor)
    except OSError as error:
        if error.errno != errno.EBADF:
            raise
        return None
    return found.st_dev, found.st_ino
