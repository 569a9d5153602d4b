"""Journals whose process kills itself in a method, if the file ``trap`` in its current directory names that.

A kill at a random moment would seldom hit these methods.

If the file ``data/.ballast`` exists, the next checkpoint meets a full disk. If the disk were filled from outside, the
node might notice that first, and refuse entries. Its database would then never fail.
"""

from __future__ import annotations

import os
import signal
from pathlib import Path

from tests.kits.applications.journals import release
from tests.kits.applications.kept_journals import HidesItsCommits, KeptJournal
from tests.kits.applications.lmdb_journal import LmdbJournal

from ._loop_disks import fill

TRAP = "trap"
PLACES = ("after open", "before a commit", "after a commit", "after drop_checkpoint", "in restore", "after close")
BALLAST = "data/.ballast"
_UNUSED_ROW = 1 << 62
_MORE_THAN_IS_FREE = 32 << 20
"""The size of a row that fits neither into the database's free pages, nor into what the node may free meanwhile."""


def _dying(machine: type) -> type:
    class Dying(machine):
        def __init__(self):
            self.trap = Path(TRAP).read_text() if Path(TRAP).exists() else ""
            self.commits = 0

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
            if Path(BALLAST).exists():
                fill(Path(BALLAST))
                self.write_large_row()
            super().checkpoint(record)
            self.commits += 1
            self.reach("after a commit")

        def drop_checkpoint(self):
            super().drop_checkpoint()
            self.reach("after drop_checkpoint")

        async def restore(self, chunks):
            async def watched(commits):
                async for chunk in chunks:
                    yield chunk
                    if self.commits > commits:
                        self.reach("in restore")

            await super().restore(watched(self.commits))

    return Dying


class _Sqlite(KeptJournal):
    def write_large_row(self):
        self.put(_UNUSED_ROW, bytes(_MORE_THAN_IS_FREE))


class _Lmdb(LmdbJournal):
    restore_commit_bytes = 1  # so that the restore of a short journal commits on the way, too

    def write_large_row(self):
        self.put("unused", "", "x" * _MORE_THAN_IS_FREE)


sqlite = release(_dying(_Sqlite))
lmdb = release(_dying(_Lmdb))
planted = release(HidesItsCommits)
