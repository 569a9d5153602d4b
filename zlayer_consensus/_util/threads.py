"""Inspects and interrupts a thread that has run for too long."""

from __future__ import annotations

import ctypes
import os
import sys
import traceback
from collections.abc import Iterable
from threading import Thread
from typing import Final

_PACKAGE: Final = os.path.dirname(os.path.dirname(__file__)) + os.sep


class Interrupted(SystemExit):
    """Raised in a method whose outcome is no longer wanted.

    Like its base, it is not caught by ``except Exception``, and ends a thread without a message.
    """


def interrupt(thread: Thread) -> None:
    """Raise :class:`Interrupted` in a thread, when it next executes Python code. A call of C code is not interrupted.

    The exception can arrive anywhere, so the thread must not be given further work.
    """
    if thread.is_alive() and thread.ident is not None:
        ctypes.pythonapi.PyThreadState_SetAsyncExc(ctypes.c_ulong(thread.ident), ctypes.py_object(Interrupted))


def stack_of(thread: Thread) -> list[traceback.FrameSummary]:
    """Return the frames of the application that a thread is executing, outermost first."""
    frame = sys._current_frames().get(thread.ident or 0)
    return [] if frame is None else application_frames(traceback.extract_stack(frame))


def application_frames(frames: Iterable[traceback.FrameSummary]) -> list[traceback.FrameSummary]:
    """Leave out the frames of this package, and those that have led to it."""
    frames = list(frames)
    first = next((at for at, each in enumerate(frames) if each.filename.startswith(_PACKAGE)), 0)
    return [each for each in frames[first:] if not each.filename.startswith(_PACKAGE)]
