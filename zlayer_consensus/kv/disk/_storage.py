"""Access to the directory of value files: the threads that write and read, and the handling of failures."""

from __future__ import annotations

import itertools
from collections.abc import Sequence
from typing import Any, Final

from twisted.internet.defer import CancelledError, Deferred, succeed
from twisted.python.failure import Failure

from ...errors import ConsensusError, InvariantBroken, NodeStopped
from ...storage import IExecutor, IFileSystem, StateFile
from ._files import FileWriter, Scanned, ValueLocation, create_directory, link_files, path_of, read_value, scan
from ._write_behind import WriteBehind

_READ_BATCH_SIZE: Final = 64
"""Maximum number of requests in a batch of reads. They all complete when the last one is done."""


class ValueStorage:
    """All value files of a state machine.

    Any failure except that of a deletion is final: nothing more is written, and the Deferreds of :meth:`failed` fire.

    :param executor: runs the writes and the reads of compaction.
    :param read_executor: runs the reads that a caller waits for.
    :param clock: provides ``IReactorTime``.
    """

    def __init__(
        self, files: IFileSystem, directory: str, executor: IExecutor, read_executor: IExecutor, clock: Any
    ) -> None:
        self.directory = directory
        self.failure: ConsensusError | None = None
        self._files = files
        self._executor = executor
        self._read_executor = read_executor
        self._writer = FileWriter(files)
        self.writes = WriteBehind(executor, self._writer, clock, self.fail)
        self._numbers = itertools.count(1)
        self._waiters: list[Deferred[ConsensusError]] = []
        self._closed = False
        self._queue: list[tuple[Sequence[ValueLocation], Deferred[list[bytes]]]] = []
        self._reading = False

    # Lifecycle

    def open(self) -> Deferred[None]:
        """Create the directory, or delete the value files in it."""
        return self._executor.run(create_directory, self._files, self.directory)

    def fail(self, failure: Failure) -> None:
        """Record a failure, and stop writing. Later failures are ignored."""
        if self.failure is not None or self._closed:
            return
        error = failure.value
        if not isinstance(error, ConsensusError):
            error = InvariantBroken(f"the value files failed: {type(error).__name__}: {error}")
        self.failure = error
        self.writes.stop()
        waiters, self._waiters = self._waiters, []
        for waiter in waiters:
            if not waiter.called:
                waiter.callback(error)

    @property
    def problem(self) -> ConsensusError | None:
        """The reason why nothing more is written; None if the storage works."""
        return NodeStopped() if self.failure is None and self._closed else self.failure

    def failed(self) -> Deferred[ConsensusError]:
        """Return a new Deferred that fires with the first failure."""
        if self.failure is not None:
            return succeed(self.failure)
        waiter: Deferred[ConsensusError] = Deferred()
        self._waiters.append(waiter)
        return waiter

    def close(self) -> Deferred[None]:
        """Start no new operation. Fires when the running ones have ended, including reads."""
        self._closed = True
        self.writes.stop()
        closing = self._executor.run(self._writer.close)
        reading = self._read_executor.run(_nothing)
        return reading.addCallback(lambda _: closing)

    # Files

    def new_path(self) -> tuple[int, str]:
        """Return the number and path for a new file. Numbers are never reused."""
        number = next(self._numbers)
        return number, path_of(self.directory, number)

    def link(self, files: Sequence[StateFile], paths: Sequence[str]) -> Deferred[None]:
        """Link the files of a snapshot to new paths."""
        links = [(file.path, path) for file, path in zip(files, paths, strict=True)]
        return self._executor.run(link_files, self._files, links)

    def scan(self, path: str, offset: int, end: int, limit: int) -> Deferred[tuple[list[Scanned], int]]:
        """Read records for compaction; see :func:`scan`."""
        return self._executor.run(scan, self._files, path, offset, end, limit)

    def free(self) -> Deferred[int]:
        """Return the free disk space in bytes, approximately."""
        return self._executor.run(self._files.free, self.directory)

    # Values

    def read(self, locations: Sequence[ValueLocation]) -> Deferred[list[bytes]]:
        """Read values that a caller waits for. Requests that arrive during a read form the next batch.

        To cancel, use :meth:`withdraw`, not the Deferred. The read fails with the error of the first value that cannot
        be read, or with :class:`~zlayer_consensus.errors.NodeStopped` after :meth:`close`.
        """
        done: Deferred[list[bytes]] = Deferred()
        self._queue.append((locations, done))
        if not self._reading:
            self._read_next()
        return done

    def withdraw(self, reading: Deferred[list[bytes]]) -> None:
        """Cancel a read if it has not started.

        Otherwise, clients that time out and retry would keep a slow disk busy with reads that no client waits for.
        """
        queue = [each for each in self._queue if each[1] is not reading]
        if len(queue) < len(self._queue):
            self._queue = queue
            reading.errback(CancelledError())

    def _read_next(self) -> None:
        batch = self._queue if self._closed else self._queue[:_READ_BATCH_SIZE]
        self._queue = self._queue[len(batch) :]
        if self._closed:
            for _, done in batch:
                done.errback(NodeStopped())
            return
        self._reading = True
        requests = [locations for locations, _ in batch]
        _ = self._read_executor.run(self._read_all, requests).addBoth(self._batch_done, [done for _, done in batch])

    def _read_all(self, requests: Sequence[Sequence[ValueLocation]]) -> list[list[bytes] | Failure]:
        results: list[list[bytes] | Failure] = []
        for locations in requests:
            try:
                results.append([self.read_now(location) for location in locations])
            except Exception:
                results.append(Failure())
        return results

    def read_now(self, location: ValueLocation) -> bytes:
        """Read a value in the calling thread, which blocks."""
        return read_value(self._files, location)

    def _batch_done(self, results: Any, waiting: list[Deferred[list[bytes]]]) -> None:
        self._reading = False
        if isinstance(results, Failure):
            results = [results] * len(waiting)
        if self._queue:
            self._read_next()
        for result, done in zip(results, waiting, strict=True):
            if isinstance(result, Failure):
                # One value is lost or damaged, so others may be as well.
                self.fail(result)
                done.errback(result)
            else:
                done.callback(result)


def _nothing() -> None:
    """Do nothing. Used to wait for all earlier calls of an executor."""
