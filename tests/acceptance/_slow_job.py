"""A job that takes time to stop, and notices if it runs twice at once: ``python _slow_job.py PATH``.

It runs until its directory has a file ``finish``. On SIGTERM, its first process takes a moment, and exits with 0. Its
child has a session of its own, and ignores that signal. Both hold a lock on ``PATH``, which lists the starts.
"""

from __future__ import annotations

import fcntl
import os
import signal
import sys
import time
from pathlib import Path
from typing import NamedTuple

_LONGEST_SECONDS = 3600
_STOP_SECONDS = 1


class Start(NamedTuple):
    """One run of a job. The worker's name is from the variable ``WORKER``, and the rest are process ids."""

    worker: str
    watchdog: int
    first: int
    child: int


def starts(path: Path) -> list[Start]:
    """Return the runs of a job so far."""
    lines = path.read_text(encoding="utf-8").splitlines() if path.exists() else []
    return [Start(worker, *map(int, ids)) for worker, *ids in (line.split(",") for line in lines)]


def has_overlapped(path: Path) -> bool:
    """Return whether a job has ever started while a process of another run of it was left."""
    return path.with_suffix(".overlap").exists()


def has_stopped_gracefully(path: Path) -> bool:
    """Return whether a job has ever had the time that it needs after SIGTERM."""
    return path.with_suffix(".graceful").exists()


def _wait_for_finish(path: Path) -> None:
    end = time.monotonic() + _LONGEST_SECONDS
    while path.exists() and not path.with_name("finish").exists() and time.monotonic() < end:
        time.sleep(0.2)


def main(path: Path) -> None:
    def stop(*_: object) -> None:
        time.sleep(_STOP_SECONDS)
        path.with_suffix(".graceful").touch()
        sys.exit(0)

    with path.open("a", encoding="utf-8") as file:
        try:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            path.with_suffix(".overlap").touch()
        fcntl.flock(file, fcntl.LOCK_SH)  # shared, so that a run which has overlapped holds it, too

        signal.signal(signal.SIGTERM, signal.SIG_IGN)
        child = os.fork()
        if child:
            signal.signal(signal.SIGTERM, stop)
            print(os.environ["WORKER"], os.getppid(), os.getpid(), child, sep=",", file=file, flush=True)
        elif sys.platform == "linux":  # elsewhere, it would be out of the watchdog's reach
            os.setsid()
        _wait_for_finish(path)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
