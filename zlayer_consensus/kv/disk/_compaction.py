"""Frees disk space: copies the live values out of files that are mostly garbage, and deletes these files."""

from __future__ import annotations

from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.internet.task import deferLater
from twisted.python.failure import Failure

from ...errors import InvariantBroken
from .._model import RECORD_HEAD
from .._store import Store
from ._files import MAGIC, Scanned
from ._log import ValueFile, ValueLog

_CHECK_SECONDS: Final = 1.0
"""Delay from the first value that becomes garbage to the search for files to compact."""
_SLICE_BYTES: Final = 256 << 10
_SLICE_RECORDS: Final = 256
"""Maximum number of records to move without yielding to the reactor, which takes 1 to 2 ms."""
_BACKLOG_SECONDS: Final = 30.0
"""The rate is raised until the backlog would take at most this long, so that garbage cannot grow faster."""
_MANY_SMALL: Final = 16
_FEW_SMALL: Final = 8
"""Merging starts when there are more than ``_MANY_SMALL`` small files, and ends at ``_FEW_SMALL``."""


class Compactor:
    """Rewrites files that are less than half live, and merges small ones, one file at a time in the background.

    The location of a value is not part of the replicated state: it differs between members, and clients cannot see it.

    :param clock: provides ``IReactorTime``.
    :param bytes_per_second: the minimum read rate. It is raised if there is a backlog.
    :param buffer_bytes: the size of the write buffer. Compaction pauses while more than half of it is in use.
    """

    def __init__(self, store: Store, log: ValueLog, clock: Any, bytes_per_second: int, buffer_bytes: int) -> None:
        self._store = store
        self._log = log
        self._clock = clock
        self._min_rate = bytes_per_second
        self._rate: float = bytes_per_second
        self._buffer = buffer_bytes
        self._timer: IDelayedCall | None = None
        self._task: Deferred[None] | None = None
        self._busy = False
        self._merging = False
        self._stopped = False
        log.on_garbage = self.schedule

    def schedule(self) -> None:
        """Schedule a search for files to compact."""
        if self._timer is None and not self._busy and not self._stopped:
            self._timer = self._clock.callLater(_CHECK_SECONDS, self._start)

    def stop(self) -> None:
        """Stop permanently."""
        self._stopped = True
        self._log.on_garbage = lambda: None
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None
        if self._task is not None:
            self._task.cancel()

    def _start(self) -> None:
        self._timer = None
        if self._choose() is not None:
            self._busy = True
            self._task = Deferred.fromCoroutine(self._run())
            _ = self._task.addErrback(self._failed)

    def _failed(self, failure: Failure) -> None:
        if not failure.check(CancelledError):
            self._log.storage.fail(failure)

    async def _run(self) -> None:
        while (file := self._choose()) is not None:
            file.pins += 1
            try:
                if await self._log.storage.free() < self._room(file):
                    break
                await self._rewrite(file)
            finally:
                self._log.unpin(file)
        self._busy = False
        self._rate = self._min_rate
        if file is not None:
            self.schedule()

    def _room(self, file: ValueFile) -> int:
        """Return the free disk space needed to rewrite a file. Its own space may not be freed before the next snapshot.

        The requirement is low, so that a node with an almost full disk can still free space.
        """
        return min(2 * file.size, file.live + self._log.file_bytes // 2)

    # Choosing a file

    def _complete_files(self) -> list[ValueFile]:
        return [file for file in self._log.files.values() if file.sealed is not None and file.count]

    def _choose(self) -> ValueFile | None:
        """Return the next file to rewrite."""
        files = self._complete_files()
        sparse = [file for file in files if _is_sparse(file)]
        # Keep the rate until the backlog is cleared. If it fell with the backlog, the rest would never get shorter.
        self._rate = max(self._rate, sum(file.size for file in sparse) / _BACKLOG_SECONDS)
        if sparse:
            return min(sparse, key=lambda file: (file.live / file.size, file.number))
        small = [file for file in files if file.size < self._log.file_bytes // 4]
        self._merging = len(small) > (_FEW_SMALL if self._merging else _MANY_SMALL)
        return min(small, key=lambda file: (file.size, file.number)) if self._merging else None

    # Rewriting a file

    async def _rewrite(self, file: ValueFile) -> None:
        at = len(MAGIC)
        while at < file.size and file.count:
            records, end = await self._log.storage.scan(file.path, at, file.size, _SLICE_BYTES)
            for first in range(0, len(records), _SLICE_RECORDS):
                self._move(file, records[first : first + _SLICE_RECORDS])
                await self._sleep(0)
            await self._sleep((end - at) / self._rate)
            while (room := self._log.storage.writes.below(self._buffer // 2)) is not None:
                await room
            at = end
        if file.count:
            raise InvariantBroken(f"{file.path} lacks {file.count} values that the store still needs")

    def _move(self, file: ValueFile, records: list[Scanned]) -> None:
        store, log = self._store, self._log
        for offset, key, _, value in records:
            old = log.find(store.records_of(key), file, offset)
            if old is not None:
                store.move(key, old, log.keep(key, old[: RECORD_HEAD.size], value))

    def _sleep(self, seconds: float) -> Deferred[None]:
        return deferLater(self._clock, seconds, lambda: None)


def _is_sparse(file: ValueFile) -> bool:
    return 2 * file.live < file.size
