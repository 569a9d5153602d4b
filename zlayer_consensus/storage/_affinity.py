"""Keeps a thread on the processor of the thread that waits for it.

Linux often wakes a thread on another processor, because the waker is still running. If the waker sleeps a moment later,
that is the wrong choice: the other processor has to wake up, and its caches lack the data.
"""

from __future__ import annotations

import os
import sys
from collections.abc import Callable, Collection
from contextlib import suppress
from threading import Thread
from typing import Any

from twisted.python.reflect import requireModule

__all__ = ["Affinity", "affinity_of"]


class Affinity:
    """Sets the processors on which a thread may run. Only speed depends on them, so errors are ignored.

    :param thread: the thread to move. It must be running when ``pin`` or ``release`` is called.
    :param processor: returns the number of the caller's processor, or -1.
    """

    def __init__(self, thread: Thread, processor: Callable[[], int]) -> None:
        self._thread = thread
        self._processor = processor
        self._pinned = -1

    def pin(self) -> None:
        """Confine the thread to the processor on which the caller runs now."""
        processor = self._processor()
        if processor not in (self._pinned, -1):
            self._pinned = processor
            self._allow({processor})

    def release(self) -> None:
        """Let the thread run wherever the caller may."""
        if self._pinned != -1:
            self._pinned = -1
            self._allow(None)

    def _allow(self, processors: Collection[int] | None) -> None:
        assert self._thread.native_id is not None
        with suppress(OSError):  # a seccomp filter refuses, or the process has just lost the processor
            os.sched_setaffinity(self._thread.native_id, processors or os.sched_getaffinity(0))


def affinity_of(thread: Thread) -> Affinity | None:
    """Return the affinity of a thread, or None if this system has none."""
    ctypes: Any = requireModule("ctypes")
    if sys.platform != "linux" or ctypes is None:
        return None
    with suppress(OSError):
        # The empty set changes nothing. If a seccomp filter kills the process, it should do so now, not under load.
        os.sched_setaffinity(0, ())
    try:
        return Affinity(thread, ctypes.PyDLL(None).sched_getcpu)  # PyDLL keeps the GIL during the call
    except (OSError, AttributeError):  # a statically linked Python
        return None
