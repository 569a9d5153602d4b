"""The tracker, in a process that has a mishap just before a sync in its working directory. Only nodes import this.

The file ``trap`` in the current directory says what happens, and at which sync from now on: ``kill 3``, or ``fill 1``,
which fills the disk. A kill at a random moment would seldom fall between two of these syncs.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

from tests.acceptance._loop_disks import fill

from ._tracker import Tracker

__all__ = ["Tracker"]

_TRAP = Path("trap")
_fsync = os.fsync


def _fsync_or_mishap(descriptor: int) -> None:
    if _TRAP.exists() and Path(f"/proc/self/fd/{descriptor}").resolve().is_relative_to(Path("data/work").resolve()):
        mishap, count = _TRAP.read_text().split()
        _TRAP.unlink()
        if int(count) > 1:
            _TRAP.write_text(f"{mishap} {int(count) - 1}")
        elif mishap == "fill":
            fill(Path("data/.ballast"))
        else:
            os.kill(os.getpid(), signal.SIGKILL)
    _fsync(descriptor)


os.fsync = _fsync_or_mishap
