"""The write buffer for values. Reads are served from it until a value is on disk."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IDelayedCall
from twisted.logger import Logger
from twisted.python.failure import Failure

from ...errors import StorageFull
from ...storage import IExecutor, StateFile
from ._files import Append, Done, FileWriter, Job, Remove, Seal, record_bytes

_OVERHEAD: Final = 300
"""Approximate memory overhead of a waiting value, in bytes, besides its key and value."""
_RETRY_SECONDS: Final = 1.0
"""Interval of the retries while the disk is full."""


class WriteBehind:
    """A queue in front of a :class:`FileWriter`: while one batch of jobs runs, the next one is collected.

    The queue has no limit of its own; callers use :meth:`below` before they add to it. While the disk is full, the jobs
    that need space wait, and are retried every second.

    :param clock: provides ``IReactorTime``.
    :param failed: called once, with the first failure. Nothing is written afterwards.
    """

    _log = Logger()

    def __init__(
        self, executor: IExecutor, writer: FileWriter, clock: Any, failed: Callable[[Failure], object]
    ) -> None:
        self.waiting: dict[bytes, bytes] = {}
        """The values that are not known to be on disk yet, by locator."""
        self.bytes = 0
        """Memory used by the waiting values."""
        self.full = False
        """Whether jobs wait because the disk is full."""
        self._executor = executor
        self._writer = writer
        self._failed = failed
        self._clock = clock
        self._retry_call: IDelayedCall | None = None
        self._queue: list[Job] = []
        self._started: list[Job] = []
        """The jobs that the writer has received but not yet finished."""
        self._seals: list[Deferred[StateFile]] = []
        self._thresholds: list[tuple[int, Deferred[None]]] = []
        self._busy = False
        self._stopped = False

    def append(self, job: Append) -> None:
        """Queue a value to be written."""
        self.waiting[job.locator] = job.value
        self.bytes += _cost(job)
        self._put(job)

    def seal(self, number: int) -> Deferred[StateFile]:
        """Sync and close a file; fires with its final size and digest."""
        sealed: Deferred[StateFile] = Deferred()
        self._seals.append(sealed)
        self._put(Seal(number))
        return sealed

    def remove(self, number: int, path: str) -> None:
        """Delete a file. A failure is only logged, since the next start deletes the file anyway."""
        self._put(Remove(number, path))

    def below(self, limit: int) -> Deferred[None] | None:
        """Return None if at most ``limit`` bytes wait, else a Deferred that fires when it is at most half of that."""
        if self.bytes <= limit:
            return None
        waiter: Deferred[None] = Deferred()
        self._thresholds.append((limit // 2, waiter))
        return waiter

    def stop(self) -> None:
        """Start no new batch. A running one continues."""
        self._stopped = True
        self._queue.clear()
        if self._retry_call is not None:
            self._retry_call.cancel()
            self._retry_call = None

    def _put(self, job: Job) -> None:
        if self._stopped:
            return
        self._queue.append(job)
        if not self._busy:
            self._next()

    def _next(self) -> None:
        if self._stopped or self._retry_call is not None or not (self._queue or self.full):
            return
        jobs, self._queue = self._queue, []
        self._started += jobs
        self._busy = True
        _ = self._executor.run(self._writer.run, jobs).addCallbacks(self._done, self._write_failed)

    def _done(self, done: Done) -> None:
        self._busy = False
        if done.full is not None:
            self._wait_for_space(done.full)
        else:
            self.full = False
            jobs, self._started = self._started, []
            for job in jobs:
                if isinstance(job, Append):
                    self.waiting.pop(job.locator, None)
                    self.bytes -= _cost(job)
            self._next()
        for error in done.left:
            self._log.warn("A value file could not be deleted; the next start deletes it: {error}", error=error)
        for file in done.sealed:
            self._seals.pop(0).callback(file)
        reached = [each for each in self._thresholds if self.bytes <= each[0]]
        if reached:
            self._thresholds = [each for each in self._thresholds if self.bytes > each[0]]
            for _, waiter in reached:
                if not waiter.called:
                    waiter.callback(None)

    def _wait_for_space(self, error: StorageFull) -> None:
        if not self.full:
            self.full = True
            self._log.critical("{error}; new values are kept in memory until there is space", error=error)
        if not self._stopped:
            self._retry_call = self._clock.callLater(_RETRY_SECONDS, self._try_again)

    def _try_again(self) -> None:
        self._retry_call = None
        self._next()

    def _write_failed(self, failure: Failure) -> None:
        self.stop()
        waiting: list[Deferred[Any]] = [*self._seals, *(waiter for _, waiter in self._thresholds)]
        self._seals, self._thresholds = [], []
        self._failed(failure)
        for waiter in waiting:
            if not waiter.called:
                waiter.errback(failure)


def _cost(job: Append) -> int:
    return record_bytes(job.key, len(job.value)) + _OVERHEAD
