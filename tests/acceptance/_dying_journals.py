"""Journals whose process kills itself in a method, if the file ``trap`` in its current directory names that.

A kill at a random moment would seldom hit these methods.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

from tests.kits.applications.journals import release
from tests.kits.applications.kept_journals import HidesItsCommits, KeptJournal
from tests.kits.applications.lmdb_journal import LmdbJournal

TRAP = "trap"
PLACES = ("after open", "before a commit", "after a commit", "after drop_checkpoint", "in restore", "after close")


def _dying(machine: type) -> type:
    class Dying(machine):
        def __init__(self):
            self.trap = Path(TRAP).read_text() if Path(TRAP).exists() else ""

        def reach(self, place):
            if place == self.trap:
                os.kill(os.getpid(), signal.SIGKILL)

        def open(self, directory):
            super().open(directory)
            self.reach("after open")

        def close(self):
            super().close()
            self.reach("after close")

        def checkpoint(self, record):
            self.reach("before a commit")
            super().checkpoint(record)
            self.reach("after a commit")

        def drop_checkpoint(self):
            super().drop_checkpoint()
            self.reach("after drop_checkpoint")

        async def replace_rows(self, rows):
            async def some():
                async for number, value in rows:
                    if number == 150:  # after the first commit
                        self.reach("in restore")
                    yield number, value

            await super().replace_rows(some())

    return Dying


sqlite = release(_dying(KeptJournal))
lmdb = release(_dying(LmdbJournal))
planted = release(HidesItsCommits)
