"""Inspects and interrupts a thread that has run for too long."""

from __future__ import annotations

import ctypes
import logging
import os
import sys
import traceback
from collections.abc import Iterable
from contextlib import suppress
from itertools import dropwhile
from threading import Lock, RLock, Thread, current_thread
from types import FrameType
from typing import Any, Final
from weakref import WeakKeyDictionary

_OWNED_LOCK: Final[Any] = type(RLock())
"""The usual lock of a handler. Only the thread that holds it can release it."""
_PACKAGE: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep
_FRAMEWORKS: Final = frozenset((*sys.stdlib_module_names, "twisted", "klein", __name__.partition(".")[0])) - {
    "__main__"
}
_DEFERRING: Final = WeakKeyDictionary[Thread, bool]()
"""The threads that defer their interruption, each with whether it has been asked for."""
_DEFERRING_LOCK: Final = Lock()


class Interrupted(SystemExit):
    """Raised in a method whose outcome is no longer wanted.

    Like its base, it is not caught by ``except Exception``, and ends a thread without a message.
    """


def interrupt(thread: Thread) -> None:
    """Raise :class:`Interrupted` in a thread, when it next executes Python code. A call of C code is not interrupted.

    The exception can arrive anywhere, so the thread must not be given further work.
    """
    with _DEFERRING_LOCK:
        if thread in _DEFERRING:
            _DEFERRING[thread] = True
        elif thread.is_alive() and thread.ident is not None:
            ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(Interrupted))


def defer_interruption() -> None:
    """Let :func:`interrupt` have no effect on this thread until it calls :func:`allow_interruption`."""
    with _DEFERRING_LOCK:
        _DEFERRING.setdefault(current_thread(), False)


def allow_interruption() -> None:
    """End the effect of :func:`defer_interruption`, if this thread has called it.

    :raises Interrupted: if the thread was to be interrupted meanwhile.
    """
    thread = current_thread()
    if thread not in _DEFERRING:  # without the lock, which a forked child may have inherited as held
        return
    with _DEFERRING_LOCK:
        is_due = _DEFERRING.pop(thread)
    if is_due:
        raise Interrupted


def release_log_handlers() -> None:
    """Release the locks of ``logging`` handlers that this thread holds. Call this after it was interrupted.

    A thread often waits for such a lock. It then gets the exception between ``acquire`` and the ``try`` that follows.
    """
    loggers = [logging.root, *logging.root.manager.loggerDict.values()]
    handlers = [handler for each in loggers if isinstance(each, logging.Logger) for handler in each.handlers]
    for handler in filter(None, [logging.lastResort, *handlers]):
        if isinstance(handler.lock, _OWNED_LOCK):
            with suppress(RuntimeError):  # this thread does not hold it, or no longer
                while True:
                    handler.lock.release()


def stack_of(thread: Thread) -> list[traceback.FrameSummary]:
    """Return the frames of the application that a thread is executing, outermost first."""
    frame = sys._current_frames().get(thread.ident or 0)
    return [] if frame is None else application_frames(traceback.extract_stack(frame))


def blocking_call(thread: Thread) -> tuple[str, str] | None:
    """Return the function of the application that a reactor's thread is executing, with its line, and the stack.

    The application is the first package, other than a framework, that the reactor has called. None if there is none.
    """
    top = sys._current_frames().get(thread.ident or 0)
    frames = [] if top is None else list(traceback.walk_stack(top))[::-1]
    frames = list(dropwhile(lambda each: _package_of(each[0]) != "twisted", frames))  # these have started the reactor
    frames = list(dropwhile(lambda each: _package_of(each[0]) in _FRAMEWORKS, frames))
    if not frames:
        return None
    frame, line = [each for each in frames if _package_of(each[0]) == _package_of(frames[0][0])][-1]
    name = f"{frame.f_code.co_qualname} ({os.path.basename(frame.f_code.co_filename)}:{line})"
    return name, "".join(traceback.StackSummary.extract(frames).format()).rstrip()


def _package_of(frame: FrameType) -> str:
    return str(frame.f_globals.get("__name__")).partition(".")[0]


def application_frames(frames: Iterable[traceback.FrameSummary]) -> list[traceback.FrameSummary]:
    """Leave out the frames of this package, and those that have led to it."""
    frames = list(frames)
    first = next((at for at, each in enumerate(frames) if each.filename.startswith(_PACKAGE)), 0)
    return [each for each in frames[first:] if not each.filename.startswith(_PACKAGE)]
