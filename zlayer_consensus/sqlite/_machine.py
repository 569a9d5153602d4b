"""The state machine. It decides in which thread each piece of work runs."""

from __future__ import annotations

import os
import sqlite3
import weakref
from collections.abc import AsyncIterator, Callable, Generator, Iterator, Mapping
from contextlib import closing
from functools import partial
from itertools import chain, count
from tempfile import TemporaryDirectory
from typing import Any, TypeVar

from twisted.internet.defer import Deferred
from twisted.logger import Logger
from twisted.python.failure import Failure
from zope.interface import alsoProvides, implementer

from .._encoding.raft_types import ThreadedQuery
from .._util.functions import check_function
from ..storage import (
    ApplyContext,
    IExceptionsAreResults,
    IExecutor,
    IExplainsDigests,
    InlineExecutor,
    IStateLibrary,
    IStateMachine,
    IStateThreads,
    IStateTimers,
    IStateTrial,
    IWorkingDirectory,
)

from ._library import LIBRARY, LIBRARY_ID  # isort: skip  # first, for its error if the extra is missing
from . import _contents
from ._adoption import adopt
from ._connections import Reader, Writer
from ._database import APPLICATION_ID, Database, Migration, Parameters, Rows, checked_migrations
from ._jobs import Jobs

T = TypeVar("T")


@implementer(IStateMachine, IExplainsDigests, IStateLibrary, IStateThreads, IStateTrial, IWorkingDirectory)
class SqliteStateMachine(Database):
    """A state machine that consists of an SQLite database and a function. :class:`ReplicatedDatabase` is built on it.

    Reads get the machine, which is a :class:`Database` that cannot write.

    :param apply: ``apply(db, command, context)`` changes the :class:`Database`, and returns the command's result. It
        runs in one transaction, as the command of a class does.
    :param migrations: as for a class. Give the ``Application`` at least the version of the last one.
    :param next_timer: ``next_timer(db)`` returns the cluster time in ms at which ``on_timer`` is to be called, or None.
    :param on_timer: ``on_timer(db, context)`` executes the timers that are due, in one transaction.
    :param exceptions_are_results: whether the machine provides
        :class:`~zlayer_consensus.storage.IExceptionsAreResults`. Otherwise an exception stops the node.
    :raises TypeError: if a function does not take these arguments, or only one of the two for timers is given.
    :raises ValueError: if a migration is not for a version, or has lines such as ``BEGIN``.
    """

    digest_kind = _contents.DIGEST_KIND
    library = LIBRARY
    first_toolkit_level = 3
    """Before, Python's own ``sqlite3`` has applied the commands."""
    _log = Logger()

    _own_tables = ""
    """A script that runs before the migrations, and on an ordinary file that is taken over."""

    def __init__(
        self,
        apply: Callable[[Database, Any, ApplyContext], Any],
        *,
        migrations: Mapping[int, Migration] | None = None,
        next_timer: Callable[[Database], int | None] | None = None,
        on_timer: Callable[[Database, ApplyContext], object] | None = None,
        exceptions_are_results: bool = False,
    ) -> None:
        check_function("apply", apply, "db", "command", "context")
        self._apply = apply
        self._migrations = checked_migrations({} if migrations is None else migrations)
        self.migrations = sorted(self._migrations)
        if next_timer is not None or on_timer is not None:
            self._add_timers(next_timer, on_timer)
        if exceptions_are_results:
            alsoProvides(self, IExceptionsAreResults)
        self._numbers = count(1)
        self._restoring: Writer | None = None
        """The connection to a snapshot that is being made ready."""
        self._trying: Writer | None = None
        """The connection to the copy on which migrations are tried."""
        self._closed = False
        self.use_threads(lambda name: InlineExecutor())

    def _add_timers(self, next_timer: Any, on_timer: Any) -> None:
        def run(context: ApplyContext) -> Any:
            with self._writer.transaction(context):
                result = on_timer(self._writer, context)
            self._jobs.committed()
            return result

        check_function("next_timer", next_timer, "db")
        check_function("on_timer", on_timer, "db", "context")
        vars(self).update(next_timer=lambda: next_timer(self) if self.version else None, on_timer=run)
        alsoProvides(self, IStateTimers)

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
        for writer in filter(None, (self._writer, self._restoring, self._trying)):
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
        result = self._writer.apply(self._apply, command, context)
        self._jobs.committed()
        return result

    async def on_version(self, context: ApplyContext) -> None:
        """Run the missing migrations in a thread. Reads see the old tables until this returns."""
        self._reader.begin()
        self._jobs.writer = None
        await self._changes.run(self._writer.migrate, self._own_tables, self._migrations, context)
        if not self._closed:
            self._reader.end()
            self.version = self._reader.version
            self._jobs.writer = self._writer
            self._jobs.committed(is_command=False)

    async def try_version(self, context: ApplyContext, copied: Callable[[], object]) -> None:
        """See :meth:`IStateTrial.try_version`."""
        if not any(self.version < each <= context.version for each in self.migrations):
            return
        path = self._new_path()
        try:
            copying = self._jobs.start(self._snapshots, partial(_contents.copy_pages, path))
            copied()  # its transaction has begun
            await copying
            writer = self._trying = Writer(path)
            await self._snapshots.run(writer.migrate, self._own_tables, self._migrations, context)
        finally:
            tried, self._trying = self._trying, None
            self._clean_up(self._snapshots, partial(_discard, path, bool if tried is None else tried.close))

    # Reads

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """See :meth:`Database.execute`."""
        return self._reader.execute(sql, parameters)

    def in_thread(self, read: Callable[[Database, Any], object], query: object) -> object:
        """Answer a query with ``read(db, query)`` in a thread; the application's ``query`` function returns this."""
        return ThreadedQuery(lambda convert: self.start_query(lambda db: convert(read(db, query))))

    def start_query(self, read: Callable[[Database], T]) -> Deferred[T]:
        """Call ``read`` in a thread, with the current state or a later one. Cancelling the Deferred interrupts it."""

        def run(reader: Reader) -> T:
            reader.may_be_abandoned = True
            return read(reader)

        return self._jobs.query(run)

    def state_digest(self) -> Deferred[bytes]:
        """See :meth:`IStateDigest.state_digest`."""
        return self._jobs.start(self._digests, _contents.digest)

    def explain(self, one: bytes, other: bytes) -> str:
        """See :meth:`IExplainsDigests.explain`."""
        return _contents.explain(_contents.tables_of(self._reader), one, other)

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
        self._jobs.committed(is_command=False)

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

    def adopt(self, source: str, directory: str, version: int, then: str = "") -> str:
        """Make a snapshot out of an ordinary file; see :func:`~._adoption.adopt`."""
        return adopt(source, directory, self._own_tables, self._migrations, version, then)

    def _clean_up(self, executor: IExecutor, call: Callable[[], object]) -> None:
        if not self._closed:  # the store deletes the whole directory then
            _ = executor.run(call).addErrback(
                lambda failure: self._log.failure("Cleaning up the database's files failed", failure)
            )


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
