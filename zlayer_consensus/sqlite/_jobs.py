"""Runs the reads of a database in threads, and keeps its write-ahead log short in spite of them.

The log grows as long as any read lasts, and starts over only in a moment without one. So when it is long, new queries
wait for that moment, and before it fills the disk, running ones are interrupted. Snapshots and digests never give way.
"""

from __future__ import annotations

import os
import shutil
import sqlite3
from collections import deque
from collections.abc import Callable
from contextlib import closing
from math import inf
from typing import Any, Final, TypeVar

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ..errors import NodeStopped, Overloaded, RequestRefused
from ..storage import IExecutor
from ._connections import Reader, ThreadReader, Writer
from ._contents import CHECKPOINT_PAGES, checkpoint

T = TypeVar("T")

_QUERY_THREADS: Final = 4
_MAX_QUERIES: Final = 64
"""How many queries may run or wait."""
_WAIT_BYTES: Final = 1 << 30
_WAIT_SHARE, _INTERRUPT_SHARE = 1 / 16, 1 / 3
"""New queries wait if the log has ``_WAIT_BYTES``, or the first share of the space that it could take. At the second,
running ones are interrupted."""
_INLINE_BYTES: Final = 64 << 20
"""More than this is copied on the event loop only if the disk is getting full."""
_KEPT_BYTES: Final = 16 << 20
"""A longer file of the log is shortened. A short one is reused, which is faster."""


class _Job(Deferred[Any]):
    """Work with a connection of its own. Cancelling it interrupts the work."""

    def __init__(self, work: Callable[[Reader], object]) -> None:
        super().__init__(_Job.interrupt)  # type: ignore[arg-type]  # the canceller gets this object
        self.work = work
        self.reader: Reader | None = None

    def interrupt(self, error: Exception | None = None) -> None:
        if self.reader is not None:
            self.reader.interrupt()
            self.reader.abandon()
        if error is not None and not self.called:
            self.errback(error)


class Jobs:
    """The threads that read the database of a state machine.

    :ivar path: the file of the current database.
    :ivar writer: its connection; None while a thread uses that.
    """

    def __init__(self, make_executor: Callable[[str], IExecutor]) -> None:
        self.path = ""
        self.writer: Writer | None = None
        self._checkpoints = make_executor("sqlite checkpoints")
        self._query_threads = [make_executor("sqlite queries") for _ in range(_QUERY_THREADS)]
        self._waiting = deque[_Job]()
        self._running: dict[_Job, IExecutor] = {}
        self._closed = False

    def start(self, executor: IExecutor, work: Callable[[Reader], T], path: str = "") -> Deferred[T]:
        """Begin a read transaction now, and call ``work`` with it in a thread.

        :param path: another database than the current one.
        """
        if self._closed:
            raise NodeStopped(None)
        job = _Job(work)
        self._run(job, executor, lambda: ThreadReader(path or self.path))
        return job

    def query(self, read: Callable[[Reader], T]) -> Deferred[T]:
        """Call ``read`` in the next thread that is free, with the state of that moment.

        :raises Overloaded: if too many queries run or wait.
        """
        if self._closed:
            raise NodeStopped(None)
        self._waiting = deque(job for job in self._waiting if not job.called)
        if len(self._waiting) + len(self._queries()) >= _MAX_QUERIES:
            raise Overloaded("queries", _MAX_QUERIES)
        job = _Job(read)
        self._waiting.append(job)
        self._regulate_queries()
        return job

    def committed(self, is_command: bool = True) -> None:
        """Note that the log has grown, by a command or by work in a thread."""
        if self.writer is not None and self.writer.log_pages >= CHECKPOINT_PAGES:
            if not self._reading():
                self._shorten_log(before=0 if is_command else inf)
            self._regulate_queries()

    async def close(self) -> None:
        """Interrupt all jobs, and wait for the threads that are started here."""
        self._closed, self.writer = True, None
        # A query that has outlasted its timeout may be in a call that cannot be interrupted, and last for hours.
        stuck = [self._running[job] for job in self._queries() if job.called]
        for job in (*self._waiting, *self._running):
            job.interrupt(NodeStopped(None) if self._running.get(job) is not self._checkpoints else None)
        for executor in (self._checkpoints, *self._query_threads):
            stopped = executor.stop()
            if executor not in stuck:
                await stopped

    def _run(self, job: _Job, executor: IExecutor, connect: Callable[[], Reader]) -> None:
        try:
            reader = job.reader = connect()
        except sqlite3.Error:
            job.errback()
            return

        def run() -> object:
            with closing(reader):
                return job.work(reader)

        def ended(result: object) -> None:
            del self._running[job]
            if not job.called:
                job.callback(result)
            if executor is not self._checkpoints:
                self._shorten_log()
            self._regulate_queries()

        self._running[job] = executor
        _ = executor.run(run).addBoth(ended)

    def _reading(self) -> bool:
        """Return whether a job has a connection that keeps the log from starting over."""
        return any(job.reader is not None and not job.reader.is_abandoned for job in self._running)

    def _queries(self) -> list[_Job]:
        return [job for job, executor in self._running.items() if executor in self._query_threads]

    def _regulate_queries(self) -> None:
        """Start waiting queries, unless the log is too long; interrupt running ones if it would fill the disk."""
        writer, queries = self.writer, self._queries()
        others = [each for each in self._running.values() if each not in (self._checkpoints, *self._query_threads)]
        if writer is not None and writer.log_pages >= CHECKPOINT_PAGES and self._reading() and not others:
            length, room = writer.log_pages * writer.page_bytes, self._room()
            if length > _INTERRUPT_SHARE * room:
                message = "the query was interrupted, because the changes since its start would have filled the disk"
                for job in queries:
                    job.interrupt(RequestRefused("query_interrupted", message))
            if length > min(_WAIT_BYTES, _WAIT_SHARE * room):
                return
        while self._waiting and (idle := [each for each in self._query_threads if each not in self._running.values()]):
            if not (job := self._waiting.popleft()).called:
                self._run(job, idle[0], lambda: ThreadReader(self.path))

    def _shorten_log(self, before: float = inf) -> None:
        """Copy the log into the database. A thread does that, except for a rest, after which the log is empty.

        :param before: how many pages were left before the last attempt in a thread.
        """
        writer = self.writer
        if writer is None or self._checkpoints in self._running.values():
            return
        left = writer.log_pages - writer.copied_pages
        # If commands write as fast as the thread copies, it never gets to the end. They have to wait then.
        must_wait = left > 0.75 * before and not self._reading()
        if must_wait and left * writer.page_bytes > _INLINE_BYTES:
            must_wait = writer.log_pages * writer.page_bytes > _WAIT_SHARE * self._room()
        if left > 2 * CHECKPOINT_PAGES and not must_wait:
            self._in_background(writer, checkpoint)
        elif self._reading():
            return
        elif self._log_file_bytes() > _KEPT_BYTES:
            before = self._log_file_bytes()
            checkpoint(writer, "TRUNCATE")  # which gives back only a part of a long file
            if self._log_file_bytes() < before:
                writer.log_pages = writer.copied_pages = 0
                self._in_background(writer, None)
        elif writer.log_pages >= CHECKPOINT_PAGES and checkpoint(writer)[1] == writer.log_pages:
            writer.log_pages = writer.copied_pages = 0  # the next command starts it over

    def _in_background(self, writer: Writer, work: Callable[[Reader], tuple[int, int]] | None) -> None:
        """Call ``checkpoint`` in a thread, or merely let the event loop take a turn; then go on with the log."""

        def done(result: tuple[int, int] | Failure) -> None:
            length, copied = (0, 0) if isinstance(result, Failure) else result
            has_advanced = writer.copied_pages < copied and length <= writer.log_pages
            if has_advanced:
                writer.copied_pages = copied
            if has_advanced or (work is None and not isinstance(result, Failure)):
                self._shorten_log(left or inf)

        left = writer.log_pages - writer.copied_pages
        job = _Job(work or (lambda _reader: (0, 0)))
        _ = job.addBoth(done)
        self._run(job, self._checkpoints, lambda: Reader(writer.path))

    def _room(self) -> int:
        return shutil.disk_usage(os.path.dirname(self.path)).free + self._log_file_bytes()

    def _log_file_bytes(self) -> int:
        try:
            return os.path.getsize(f"{self.path}-wal")
        except FileNotFoundError:  # somebody has deleted the working copy, which stays usable while it is open
            return 0
