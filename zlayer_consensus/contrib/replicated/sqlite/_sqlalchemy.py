"""The session of SQLAlchemy that a call gets. Importing this module imports that library.

Each ``db`` is a ``Database``, whose module imports this one.
"""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator
from contextvars import ContextVar
from functools import cache
from itertools import islice
from types import SimpleNamespace
from typing import Any, Final, NoReturn

import apsw
from sqlalchemy import Connection, Engine, NullPool, create_engine, event
from sqlalchemy.dialects import registry
from sqlalchemy.dialects.sqlite.base import SQLiteDialect
from sqlalchemy.exc import StatementError
from sqlalchemy.orm import Session, SessionTransaction

from .._running import RUNNING

_SAVEPOINT: Final = "zconsensus_session"
_CONTROLS: Final = ("SAVEPOINT ", "RELEASE SAVEPOINT ", "ROLLBACK TO SAVEPOINT ")
"""How the statements of ``begin_nested`` begin."""
_CONNECTING: Final = ContextVar["_Connection | None"]("connecting", default=None)


class _Connection:
    """A connection of the DB-API. Its transaction is a savepoint, which the log carries like any other."""

    def __init__(self, db: Any) -> None:
        self.db = db
        self.is_ending = False
        self.has_ended = False
        self._is_late = self.writes() > 0
        """Whether the call has changed something that precedes the savepoint, and is not committed."""
        self.has_undone_a_part = False
        self.rollbacks = 0
        self.cursors: set[_Cursor] = set()
        self.control(f"SAVEPOINT {_SAVEPOINT}")

    def writes(self) -> int:
        """Return how often the call has changed tables, timers or tasks. A rollback does not lower the count."""
        call = RUNNING.get()
        of_tables: int = self.db._write_count
        return of_tables + (call.calls.writes if call and call.calls else 0)

    def control(self, sql: str) -> None:
        if self.db._can_write and not self.has_ended:
            self.db.execute(sql)

    def cursor(self) -> _Cursor:
        return _Cursor(self)

    def commit(self) -> None:
        self._is_late = False
        if not self.is_ending:  # the savepoint ends with the call
            self.control(f"RELEASE {_SAVEPOINT}")
            self.control(f"SAVEPOINT {_SAVEPOINT}")

    def rollback(self) -> None:
        self.rollbacks += 1
        self.has_undone_a_part |= self._is_late
        self.control(f"ROLLBACK TO {_SAVEPOINT}")

    def close(self) -> None:
        for cursor in list(self.cursors):  # unread rows would keep the transaction of a query open
            cursor.close()


class _Cursor:
    arraysize = 1
    description: list[tuple[Any, ...]] | None = None
    lastrowid: int | None = None
    rowcount = -1

    def __init__(self, connection: _Connection) -> None:
        self.connection = connection
        self._rows: Iterator[Any] | None = None
        connection.cursors.add(self)

    def execute(self, sql: str, parameters: Any = ()) -> None:
        if sql.startswith(_CONTROLS):
            self.connection.control(sql)
            return

        rows = self.connection.db.execute(sql, parameters)
        self._rows = rows
        self.rowcount = rows.rowcount
        self.lastrowid = rows.lastrowid
        # For a statement without rows, the names take another compilation.
        columns = rows.columns if rows.rowcount < 0 or "returning" in sql.lower() else []
        self.description = [(name, *[None] * 6) for name in columns] or None

    def executemany(self, sql: str, parameters: Iterable[Any]) -> None:
        self.rowcount = sum(self.connection.db.execute(sql, each).rowcount for each in parameters)

    def _unread(self) -> Iterator[Any]:
        if self._rows is None:
            raise sqlite3.ProgrammingError("the result is closed, as all are when their function has returned")
        return self._rows

    def fetchone(self) -> Any:
        return next(self._unread(), None)

    def fetchmany(self, size: int | None = None) -> list[Any]:
        return list(islice(self._unread(), size or self.arraysize))

    def fetchall(self) -> list[Any]:
        return list(self._unread())

    def close(self) -> None:
        self._rows = None
        self.connection.cursors.discard(self)


class Dialect(SQLiteDialect):
    """Unlike the dialect for ``sqlite3``, it defines no functions, which the other members would lack."""

    driver = "zconsensus"
    supports_statement_cache = True

    @classmethod
    def import_dbapi(cls) -> Any:
        """Return the exceptions of ``sqlite3``, with the version of the library that runs the statements."""
        version = tuple(map(int, apsw.sqlite_lib_version().split(".")))
        return SimpleNamespace(**vars(sqlite3) | {"sqlite_version_info": version})

    def initialize(self, connection: Any) -> None:
        """Describe the database without asking it."""
        self.server_version_info = self.loaded_dbapi.sqlite_version_info
        self.default_schema_name = "main"
        self.default_isolation_level = "SERIALIZABLE"

    def get_schema_names(self, *args: Any, **kwargs: Any) -> list[str]:
        """Nothing can be attached."""
        return ["main"]

    def get_table_names(self, *args: Any, **kwargs: Any) -> list[str]:
        """Leave out our own table, which Alembic would propose to drop."""
        return [name for name in super().get_table_names(*args, **kwargs) if name != "zconsensus_records"]


def _connect() -> _Connection:
    connection = _CONNECTING.get()
    if connection is None:
        raise sqlite3.ProgrammingError("a call has only one connection, which is db.session.connection()")
    return connection


@cache
def _engine() -> Engine:
    """Return the engine that all calls share for its compiled statements. It keeps no connection."""
    registry.register("sqlite.zconsensus", __name__, "Dialect")
    return create_engine(
        "sqlite+zconsensus://", creator=_connect, poolclass=NullPool, pool_reset_on_return=None, hide_parameters=True
    )


@event.listens_for(Session, "after_begin")
def _refuse_other_session(session: Session, _transaction: object, connection: Connection) -> None:
    """Refuse a second session on a call's connection. What it has flushed would be kept even without a commit."""
    if isinstance(connection.dialect, Dialect) and not isinstance(session, CallSession):
        raise TypeError("a call has only one session: use db.session in place of your own")


class CallSession(Session):
    """The session of one call. Its savepoints begin at once, not with the next statement, so they cover timers too."""

    def __init__(self, db: Any) -> None:
        self._raw = _Connection(db)
        self._writes_at_failure: int | None = None
        """The count of writes when a flush failed, until the transaction that it has undone ends."""
        self._has_stray_writes = False
        token = _CONNECTING.set(self._raw)
        try:
            self._connected = _engine().connect()
        finally:
            _CONNECTING.reset(token)
        super().__init__(self._connected, join_transaction_mode="control_fully", close_resets_only=False)
        self.connection()

    def begin(self, nested: bool = False) -> SessionTransaction:
        """Begin a savepoint. Without ``nested``, its caller would expect a block that no later rollback undoes."""
        if not nested:
            raise TypeError("the call is a transaction already: leave out begin(), or use begin_nested()")
        transaction = super().begin(nested=True)
        self.connection()
        return transaction

    def commit(self) -> None:
        """Flush, and protect all that the call has done so far from :meth:`rollback`."""
        self.connection()  # without a transaction, SQLAlchemy would commit nothing
        super().commit()
        self.connection()

    def rollback(self) -> None:
        """Undo all that the call has done since it began, or last committed."""
        self._writes_at_failure = None  # what has followed a failed flush is undone, too
        before = self._raw.rollbacks
        super().rollback()
        if self._raw.rollbacks == before:  # as after a failed flush, SQLAlchemy knows of nothing to undo
            self._raw.rollback()
        self.connection()

    def _note_stray_writes(self, _ended: SessionTransaction) -> None:
        """Notice writes between a failed flush and the end of its transaction, which SQLAlchemy would keep.

        The flush rolls back at once. It has an inner transaction of its own, whose end leaves the session inactive.
        """
        if not self.is_active:
            self._writes_at_failure = self._raw.writes()
        elif self._writes_at_failure is not None:
            self._has_stray_writes |= self._raw.writes() > self._writes_at_failure
            self._writes_at_failure = None

    def _refuse_closing(self) -> NoReturn:
        """Refuse: either answer to whether that keeps the changes would surprise somebody."""
        raise TypeError("db.session ends with its call: do not close it, reset it, or use it in a with statement")

    __enter__ = reset = _refuse_closing

    def close(self) -> None:
        """Refuse until the call has ended. ``close_all_sessions()`` also reaches the sessions of earlier calls."""
        if not self._raw.has_ended:
            self._refuse_closing()

    def has_changes(self) -> bool:
        """Return whether a flush may write."""
        return bool(self.new or self.deleted or any(map(self.is_modified, self.dirty)))

    def end(self, error: BaseException | None) -> None:
        """Flush unless the function has raised, and make the session and its objects useless.

        :raises Exception: what SQLAlchemy has wrapped, so that the node treats it as it does without a session.
        """
        try:
            if error is None:
                self._raw.is_ending = True
                super().commit()  # it flushes, and fails if the function has ignored a failed flush
                if self._raw.has_undone_a_part:
                    raise RuntimeError(
                        "rollback() cannot undo what the call has done before it first used db.session; get the "
                        "session at the start, or use begin_nested()"
                    )
                if self._has_stray_writes:
                    raise RuntimeError(
                        "the call has changed a table, a timer or a task after a failed flush, in the transaction that "
                        "this flush has rolled back; catch the error outside the block of begin_nested(), or roll "
                        "back before you write"
                    )
        except BaseException as failure:
            error = failure
            raise
        finally:
            self._raw.has_ended = True
            self.expire_all()
            super().close()
            self._connected.close()
            if isinstance(error, StatementError) and error.orig is not None:
                raise error.orig.with_traceback(error.__traceback__) from None


event.listen(CallSession, "after_transaction_end", CallSession._note_stray_writes)
