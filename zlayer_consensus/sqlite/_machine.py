"""The state machine. It decides in which thread each piece of work runs."""

from __future__ import annotations

import os
import sqlite3
import weakref
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping
from contextlib import closing
from functools import partial
from itertools import count
from typing import Any, NamedTuple, TypeVar

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import alsoProvides, implementer

from ..errors import NodeStopped, Overloaded
from ..storage import (
    ApplyContext,
    IExceptionsAreResults,
    IExecutor,
    InlineExecutor,
    IStateDigest,
    IStateMachine,
    IStateThreads,
    IStateTimers,
    IStateVersions,
    IWorkingDirectory,
)
from . import _contents
from ._connections import Migration, Reader, ThreadReader, Writer
from ._database import Database, Parameters, Rows

T = TypeVar("T")

_QUERY_THREADS = 4
_MAX_QUERIES = 64
"""How many queries may run or wait. Each has a connection, with two file descriptors."""
_MAX_LOG_PAGES = 1 << 18
"""The write-ahead log starts over only when nobody reads. From this length on (1 GiB), queries may not overlap."""


class Definition(NamedTuple):
    """What the application has supplied; see :class:`SqliteApplication`."""

    apply: Callable[[Database, Any, ApplyContext], Any]
    migrations: Mapping[int, Migration]
    next_timer: Callable[[Database], int | None] | None
    on_timer: Callable[[Database, ApplyContext], object] | None
    exceptions_are_results: bool


@implementer(IStateMachine, IStateDigest, IStateThreads, IStateVersions, IWorkingDirectory)
class SqliteMachine(Database):
    """A database in the working directory. As a :class:`Database`, which is what reads get, it cannot write."""

    digest_kind = _contents.DIGEST_KIND
    _log = Logger()

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        if definition.exceptions_are_results:
            alsoProvides(self, IExceptionsAreResults)
        self._numbers = count(1)
        self._jobs: dict[ThreadReader, IExecutor] = {}
        """The readers that run or wait in a thread."""
        self._log_pages = 0
        """The length of the write-ahead log when a job last ended; 0 if there was a moment without jobs since."""
        self._migrating = False
        self._closed = False
        self.use_threads(lambda name: InlineExecutor())

    # Opening and closing

    def use_threads(self, make_executor: Callable[[str], IExecutor]) -> None:
        """See :meth:`IStateThreads.use_threads`."""
        self._changes = make_executor("sqlite changes")
        self._snapshots = make_executor("sqlite snapshots")
        self._digests = make_executor("sqlite digests")
        self._queries = [make_executor("sqlite queries") for _ in range(_QUERY_THREADS)]

    def open(self, directory: str) -> None:
        """See :meth:`IWorkingDirectory.open`."""
        self._directory = directory
        self._connect(self._new_path())

    def _new_path(self) -> str:
        return os.path.join(self._directory, f"{next(self._numbers)}.sqlite")

    def _connect(self, path: str) -> None:
        self._writer, self._reader = Writer(path), Reader(path)
        self.version = self._reader.version
        # A simulated crash does not close the machine.
        self._disconnect = weakref.finalize(self, _disconnect, self._writer, self._reader)
        self._disconnect.atexit = False

    async def close(self) -> None:
        """See :meth:`IWorkingDirectory.close`. Statements that run in threads are interrupted."""
        self._closed = True
        self._writer.interrupt()
        for reader in self._jobs:
            reader.abort()
        for executor in (self._snapshots, self._digests, *self._queries):
            await executor.stop()
        try:
            await self._changes.run(_discard, self._reader.path, self._disconnect)
        finally:
            await self._changes.stop()

    # Changes

    def apply(self, command: Any, context: ApplyContext) -> Any:
        """See :meth:`IStateMachine.apply`."""
        return self._writer.apply(self._definition.apply, command, context)

    async def on_version(self, context: ApplyContext) -> None:
        """Run the missing migrations in a thread. Reads see the old tables until this returns."""
        self._reader.begin()
        self._migrating = True
        await self._changes.run(self._writer.migrate, self._definition.migrations, context)
        self._migrating = False
        if not self._closed:
            self._reader.end()
            self.version = self._reader.version
            self._watch(self._start_job(self._changes, lambda reader: None))  # for its checkpoint

    # Reads

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """See :meth:`Database.execute`."""
        return self._reader.execute(sql, parameters)

    def start_query(self, read: Callable[[Database], T]) -> Deferred[T]:
        """Call ``read`` in a thread, with the current state. Cancelling the Deferred interrupts it."""
        running = list(self._jobs.values())
        queries = sum(map(running.count, self._queries))
        if queries >= _MAX_QUERIES or (queries and self._log_pages > _MAX_LOG_PAGES):
            raise Overloaded("queries", queries)

        def run(reader: Reader) -> T:
            try:
                return read(reader)
            except sqlite3.OperationalError as error:
                if self._closed:
                    raise NodeStopped(None) from error
                raise

        return self._start_job(min(self._queries, key=running.count), run)

    def state_digest(self) -> Deferred[bytes]:
        """See :meth:`IStateDigest.state_digest`."""
        return self._start_job(self._digests, _contents.digest)

    def _start_job(self, executor: IExecutor, work: Callable[[Reader], T]) -> Deferred[T]:
        """Begin a read transaction now, and call ``work`` with it in a thread. Cancelling interrupts the work.

        The write-ahead log grows as long as the transaction lasts. The same thread copies it into the database
        afterwards, because an automatic checkpoint would do that in the reactor's thread.
        """
        if self._closed:
            raise NodeStopped(None)
        reader = ThreadReader(self._reader.path)
        self._jobs[reader] = executor
        self._update_checkpoints()
        done: Deferred[T] = Deferred(lambda _: reader.interrupt())

        def run() -> T:
            try:
                return work(reader)
            finally:
                with closing(reader):
                    if not self._closed and reader.path == self._reader.path:
                        self._log_pages = reader.checkpoint()

        def ended(result: Any) -> None:
            del self._jobs[reader]
            self._update_checkpoints()
            if not done.called:
                done.callback(result)

        _ = executor.run(run).addBoth(ended)
        return done

    def _update_checkpoints(self) -> None:
        if not self._jobs:
            self._log_pages = 0
        if not self._migrating and not self._closed:  # otherwise a thread has the writer
            self._writer.allow_checkpoints(not self._jobs)

    # Snapshots

    def snapshot(self, version: int) -> Iterator[Any]:
        """See :meth:`IStateMachine.snapshot`. The chunks form a database file."""
        chunks = self._chunks()
        next(chunks)  # begins the transaction, and makes close() effective
        return chunks

    def _chunks(self) -> Iterator[Any]:
        path = self._new_path()
        copying = self._start_job(self._snapshots, partial(_contents.copy_pages, path))
        try:
            yield None
            yield from _wait_for(copying)
            offset = 0
            while chunk := (yield from _wait_for(self._snapshots.run(_contents.read_chunk, path, offset))):
                offset += len(chunk)
                yield chunk
        finally:
            copying.addErrback(lambda _: None).cancel()
            self._clean_up(self._snapshots, partial(_contents.remove, path))

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        """See :meth:`IStateMachine.restore`."""
        path, size = self._new_path(), 0
        try:
            async for chunk in chunks:
                await self._changes.run(_contents.append_chunk, path, chunk)
                size += len(chunk)
            with closing(Reader(path)) as reader:
                if not size or size != _contents.size_of(reader):
                    raise ValueError(f"its {size} bytes are not a complete database")
            discard_old = partial(_discard, self._reader.path, self._disconnect)
            self._connect(path)
        except BaseException:
            self._clean_up(self._changes, partial(_contents.remove, path))
            raise
        self._clean_up(self._changes, discard_old)  # running jobs keep their open files
        self._update_checkpoints()

    def _clean_up(self, executor: IExecutor, call: Callable[[], object]) -> None:
        if not self._closed:  # the store deletes the whole directory then
            self._watch(executor.run(call))

    def _watch(self, work: Deferred[Any]) -> None:
        _ = work.addErrback(lambda failure: self._log.failure("Cleaning up the database's files failed", failure))


@implementer(IStateTimers)
class TimedSqliteMachine(SqliteMachine):
    """The machine of an application that has timers."""

    def next_timer(self) -> int | None:
        """See :meth:`IStateTimers.next_timer`."""
        assert self._definition.next_timer is not None
        return self._definition.next_timer(self) if self.version else None

    def on_timer(self, context: ApplyContext) -> Any:
        """See :meth:`IStateTimers.on_timer`."""
        assert self._definition.on_timer is not None
        with self._writer.transaction(context):
            return self._definition.on_timer(self._writer, context)


def _disconnect(writer: Writer, reader: Reader) -> None:
    writer.close()
    reader.close()


def _discard(path: str, disconnect: Callable[[], object]) -> None:
    """Delete a database, and then close it. In the other order, SQLite would first copy the write-ahead log into it."""
    try:
        _contents.remove(path)
    finally:
        disconnect()


def _wait_for(work: Deferred[T]) -> Generator[Deferred[Any], None, T]:
    """Yield a Deferred to the node, unless it has fired; return its result."""
    results: list[T | Failure] = []
    _ = work.addBoth(results.append)
    if not results:
        yield work
    [result] = results
    if isinstance(result, Failure):
        result.raiseException()
    return result
