"""The state machine. It decides in which thread each piece of work runs."""

from __future__ import annotations

import os
import sqlite3
import weakref
from collections.abc import AsyncIterator, Callable, Generator, Iterator
from contextlib import closing
from functools import partial
from itertools import chain, count
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import alsoProvides, implementer

from ..storage import (
    ApplyContext,
    IExceptionsAreResults,
    IExecutor,
    InlineExecutor,
    IStateDigest,
    IStateLibrary,
    IStateMachine,
    IStateThreads,
    IStateTimers,
    IStateVersions,
    IWorkingDirectory,
)
from . import _contents
from ._adoption import adopt
from ._connections import Reader, Writer
from ._database import APPLICATION_ID, Database, Definition, Parameters, Rows
from ._jobs import Jobs
from ._library import LIBRARY, LIBRARY_ID

T = TypeVar("T")


@implementer(IStateMachine, IStateDigest, IStateLibrary, IStateThreads, IStateVersions, IWorkingDirectory)
class SqliteMachine(Database):
    """A database in the working directory. As a :class:`Database`, which is what reads get, it cannot write."""

    digest_kind = _contents.DIGEST_KIND
    library = LIBRARY
    first_toolkit_level = 3
    """Before, Python's own ``sqlite3`` has applied the commands."""
    _log = Logger()

    def __init__(self, definition: Definition) -> None:
        self._definition = definition
        if definition.exceptions_are_results:
            alsoProvides(self, IExceptionsAreResults)
        self._numbers = count(1)
        self._restoring: Writer | None = None
        """The connection to a snapshot that is being made ready."""
        self._closed = False
        self.use_threads(lambda name: InlineExecutor())

    # Opening and closing

    def use_threads(self, make_executor: Callable[[str], IExecutor]) -> None:
        """See :meth:`IStateThreads.use_threads`."""
        self._changes = make_executor("sqlite changes")
        self._snapshots = make_executor("sqlite snapshots")
        self._digests = make_executor("sqlite digests")
        self._jobs = Jobs(make_executor)

    def open(self, directory: str) -> None:
        """See :meth:`IWorkingDirectory.open`."""
        self._directory = directory
        self._connect(Writer(self._new_path()))

    def _new_path(self) -> str:
        return os.path.join(self._directory, f"{next(self._numbers)}.sqlite")

    def _connect(self, writer: Writer) -> None:
        self._writer, self._reader = writer, Reader(writer.path)
        self._jobs.path, self._jobs.writer = writer.path, writer
        self.version = self._reader.version
        # A simulated crash does not close the machine.
        self._disconnect = weakref.finalize(self, _disconnect, self._writer, self._reader)
        self._disconnect.atexit = False

    async def close(self) -> None:
        """See :meth:`IWorkingDirectory.close`. Statements that run in threads are interrupted."""
        self._closed = True
        for writer in filter(None, (self._writer, self._restoring)):
            writer.interrupt()
        await self._jobs.close()
        for executor in (self._snapshots, self._digests):
            await executor.stop()
        try:
            await self._changes.run(_discard, self._reader.path, self._disconnect)
        finally:
            await self._changes.stop()

    # Changes

    def apply(self, command: Any, context: ApplyContext) -> Any:
        """See :meth:`IStateMachine.apply`."""
        result = self._writer.apply(self._definition.apply, command, context)
        self._jobs.committed()
        return result

    async def on_version(self, context: ApplyContext) -> None:
        """Run the missing migrations in a thread. Reads see the old tables until this returns."""
        self._reader.begin()
        self._jobs.writer = None
        await self._changes.run(self._writer.migrate, self._definition.migrations, context)
        if not self._closed:
            self._reader.end()
            self.version = self._reader.version
            self._jobs.writer = self._writer
            self._jobs.committed()

    # Reads

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """See :meth:`Database.execute`."""
        return self._reader.execute(sql, parameters)

    def start_query(self, read: Callable[[Database], T]) -> Deferred[T]:
        """Call ``read`` in a thread, with the current state or a later one. Cancelling the Deferred interrupts it."""
        return self._jobs.query(read)

    def state_digest(self) -> Deferred[bytes]:
        """See :meth:`IStateDigest.state_digest`."""
        return self._jobs.start(self._digests, _contents.digest)

    # Snapshots

    def snapshot(self, version: int) -> Iterator[Any]:
        """See :meth:`IStateMachine.snapshot`. The chunks form a database file."""
        chunks = self._chunks()
        next(chunks)  # begins the transaction, and makes close() effective
        return chunks

    def _chunks(self) -> Iterator[Any]:
        path = self._new_path()
        work: Deferred[Any] = self._jobs.start(self._snapshots, partial(_contents.copy_pages, path))
        try:
            yield None
            try:
                yield from _wait_for(work)
                # Now the writer can start its log over again, however long the check takes.
                damage = yield from _wait_for(work := self._jobs.start(self._snapshots, _contents.damage_in, path))
            except sqlite3.DatabaseError as error:
                if not _contents.is_damage(error):
                    raise
                damage = str(error)
            if damage:
                raise _contents.damaged(self._reader.path, damage)
            offset = 0
            while chunk := (yield from _wait_for(self._snapshots.run(_contents.read_chunk, path, offset))):
                offset += len(chunk)
                yield chunk
        finally:
            work.addErrback(lambda _: None).cancel()
            self._clean_up(self._snapshots, partial(_contents.remove, path))

    async def restore(self, chunks: AsyncIterator[bytes]) -> None:
        """See :meth:`IStateMachine.restore`."""
        path, size, writer = self._new_path(), 0, None
        try:
            async for chunk in chunks:
                await self._changes.run(_contents.append_chunk, path, chunk)
                size += len(chunk)
            writer = self._restoring = Writer(path)
            if not size or size != _contents.size_of(writer):
                raise ValueError(f"its {size} bytes are not a complete database")
            await self._changes.run(_contents.take_over, writer)
            discard_old = partial(_discard, self._reader.path, self._disconnect)
            self._connect(writer)
        except BaseException:
            if writer is not None:
                writer.interrupt()
            self._clean_up(self._changes, partial(_discard, path, writer.close if writer else bool))
            raise
        finally:
            self._restoring = None
        self._clean_up(self._changes, discard_old)  # running jobs keep their open files
        self._jobs.committed()

    def check_snapshot(self, chunks: Iterator[bytes]) -> None:
        """See :meth:`IStateLibrary.check_snapshot`."""
        first = next(chunks, b"")
        if int.from_bytes(first[APPLICATION_ID]) == LIBRARY_ID:
            return
        with TemporaryDirectory(prefix="zconsensus-") as directory:
            path = os.path.join(directory, "copy.sqlite")
            for chunk in chain([first], chunks):
                _contents.append_chunk(path, chunk)
            with closing(Writer(path)) as writer:
                _contents.take_over(writer)

    def adopt(self, source: str, directory: str, version: int) -> str:
        """Make a snapshot out of an ordinary file; see :func:`~._adoption.adopt`."""
        return adopt(source, directory, self._definition.migrations, version)

    def _clean_up(self, executor: IExecutor, call: Callable[[], object]) -> None:
        if not self._closed:  # the store deletes the whole directory then
            _ = executor.run(call).addErrback(
                lambda failure: self._log.failure("Cleaning up the database's files failed", failure)
            )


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
            result = self._definition.on_timer(self._writer, context)
        self._jobs.committed()
        return result


def _disconnect(writer: Writer, reader: Reader) -> None:
    writer.close()
    reader.close()


def _discard(path: str, disconnect: Callable[[], object]) -> None:
    """Delete a database, and close it."""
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
