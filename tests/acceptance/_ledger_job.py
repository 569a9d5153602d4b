"""A job that notices if it runs twice at once: ``python _ledger_job.py JOB WORKER``.

Each run locks the file ``JOB.runs`` for as long as its process exists, and adds a line with the name of its worker.
"""

from __future__ import annotations

import fcntl
import sys
import time

OVERLAP = "overlap"
"""The line of a run that has found the file locked."""
_SECONDS = 3600
"""Longer than any scenario."""


def main(job: str, worker: str) -> None:
    with open(f"{job}.runs", "a", encoding="utf-8") as runs:
        try:
            fcntl.flock(runs, fcntl.LOCK_EX | fcntl.LOCK_NB)
        except BlockingIOError:
            print(OVERLAP, file=runs)
            sys.exit(1)
        print(worker, file=runs, flush=True)
        time.sleep(_SECONDS)


if __name__ == "__main__":
    main(*sys.argv[1:])
