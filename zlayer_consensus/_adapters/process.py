"""What belongs to one process, and does not survive a fork. This imports nothing of Twisted."""

from __future__ import annotations

import atexit
import os
import threading
from typing import Any, TypeVar

_T = TypeVar("_T")


class Process:
    """Stands for the running process. Get it from :func:`this_process`."""

    def __init__(self) -> None:
        self.reactors: list[Any] = []
        """The private reactor is the first, once it is needed. Threads that make one at the same time add others."""
        self.reactor_thread: threading.Thread | None = None

    def check_may_block(self) -> None:
        """Raise ``RuntimeError`` in the thread of the private reactor."""
        if self.reactor_thread is not None and threading.current_thread() is self.reactor_thread:
            raise RuntimeError(
                "a function that a node or a client runs cannot make a blocking call: it would block its own thread"
            )


class ByProcess(dict[Process, _T]):
    """What each process makes for itself. So a pickle leaves it out."""

    def __reduce__(self) -> tuple[Any, ...]:
        return ByProcess, ()


_processes: dict[int, Process] = {}
"""This process, by its id: a server that is written in C may fork without running Python's hooks."""
_inherited: list[Process] = []
"""Kept, because the garbage collector would run the ``finally`` clauses of the parent's coroutines."""


def this_process() -> Process:
    """Return the running process. After a fork, that is a new object."""
    process_id = os.getpid()
    return _processes.get(process_id) or _processes.setdefault(process_id, Process())


def _after_fork() -> None:
    while _processes:
        _inherited.append(_processes.popitem()[1])
        for reactor in _inherited[-1].reactors:
            reactor.close_in_child()


def _at_exit() -> None:
    for reactor in this_process().reactors:
        reactor.exit()


os.register_at_fork(after_in_child=_after_fork)
# Registered on import, so that the program's own handlers, which run in reverse order, can still use locks and nodes.
atexit.register(_at_exit)
