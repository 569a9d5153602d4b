"""Writes log lines in a thread, so that the event loop never waits for whoever reads them.

Standard output is often a pipe. If its reader stalls, a write blocks for as long as that lasts, which would stop
heartbeats, clients, and even SIGTERM.
"""

from __future__ import annotations

import atexit
import os
import select
import time
from collections import deque
from collections.abc import Callable
from contextlib import suppress
from threading import Lock, Thread
from typing import Any, Final

from twisted.logger import LogEvent, LogLevel, formatEventAsClassicLogText

_MAX_QUEUED: Final = 1 << 20
"""Maximum number of characters waiting to be written."""
_DRAIN_SECONDS: Final = 1.0
"""Seconds to wait for the last lines when the process exits."""


class BackgroundWriter:
    """A text file, written by a thread of its own, that never blocks and never raises.

    If the file cannot keep up, the oldest waiting lines are dropped, and a notice with their number replaces them.

    :param file: the real file.
    :param show: formats a log event as a line, for the writer's own notices.
    """

    def __init__(self, file: Any, show: Callable[[LogEvent], str | None] = formatEventAsClassicLogText) -> None:
        self._write = _writer_of(file)
        self._show = show
        self._reset()
        atexit.register(self.drain)
        # twistd forks after the first lines. A lock that another thread holds then would stay locked in the child.
        os.register_at_fork(before=self.drain, after_in_child=self._reset)

    def _reset(self) -> None:
        """Start with an empty queue. After a fork, the waiting lines are left to the parent."""
        self._lock = Lock()
        self._lines: deque[str] = deque()
        self._size = 0
        self._dropped = 0
        self._is_writing = False
        self._before_next_line: Callable[[], object] | None = None
        self._thread: Thread | None = None

    def write(self, text: str) -> None:
        """Write a line soon, or drop the oldest ones if too many wait."""
        with self._lock:
            self._lines.append(text)
            self._size += len(text)
            while self._size > _MAX_QUEUED and len(self._lines) > 1:
                self._size -= len(self._lines.popleft())
                self._dropped += 1
            if self._is_writing:
                return
            self._is_writing = True

        thread = Thread(target=self._run, name="log", daemon=True)
        try:
            thread.start()
            self._thread = thread
        except RuntimeError:  # the interpreter is exiting: no new threads, and no event loop to block
            self._run()

    def call_between_lines(self, function: Callable[[], object]) -> None:
        """Call a function soon in the writing thread, where it may block, and may close and reopen the file."""
        with self._lock:
            self._before_next_line = function
        self.write("")  # this starts the thread

    def flush(self) -> None:
        """Do nothing: each line is written as soon as possible."""

    def drain(self, seconds: float = _DRAIN_SECONDS) -> None:
        """Wait until everything is written, for a limited time. Call it before the process ends."""
        if self._thread is not None:
            self._thread.join(seconds)

    def _run(self) -> None:
        """Write until no line waits."""
        while True:
            with self._lock:
                if not self._lines:
                    self._is_writing = False
                    return
                text = self._lines.popleft()
                self._size -= len(text)
                dropped = self._dropped
                self._dropped = 0
                function = self._before_next_line
                self._before_next_line = None

            if function is not None:
                with suppress(OSError):  # if the file is unusable now, the next write fails, and is counted
                    function()

            try:
                if dropped:
                    notice = self._show(_notice(dropped)) or ""
                    text = notice + text
                self._write(text)
            except Exception:  # a full disk or a closed terminal; reported with the next line that succeeds
                with self._lock:
                    self._dropped += dropped + 1


def _notice(dropped: int) -> LogEvent:
    return {
        "log_namespace": "zlayer_consensus.daemon",
        "log_level": LogLevel.warn,
        "log_time": time.time(),
        "log_format": "{dropped} lines of the log are missing here, because they could not be written in time",
        "dropped": dropped,
    }


def _writer_of(file: Any) -> Callable[[str], None]:
    """Return a function that writes text to a file, and blocks until that is done."""
    with suppress(AttributeError, OSError):
        # Write to the descriptor, because Python's own buffer has a lock. If this thread held that lock while it is
        # blocked, the process could not end.
        descriptor = file.fileno()

        def write(text: str) -> None:
            data = text.encode("utf-8", "backslashreplace")
            while data:
                try:
                    written = os.write(descriptor, data)
                    data = data[written:]
                except BlockingIOError:  # another process has made the pipe non-blocking
                    select.select([], [descriptor], [])

        return write

    def write_and_flush(text: str) -> None:
        file.write(text)
        file.flush()

    return write_and_flush
