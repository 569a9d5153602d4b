"""The connections to the database: one that writes, and any number that read."""

from __future__ import annotations

import datetime as dt
import os
import re
import sqlite3
import threading
from collections.abc import Callable, Iterable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from decimal import Decimal
from enum import Enum
from functools import lru_cache, partial
from itertools import islice, pairwise
from secrets import token_hex
from typing import Any, Final
from uuid import UUID

import apsw

from ..errors import DomainError, StorageFailed, StorageFull
from ..storage import ApplyContext
from ._database import (
    SCHEMA_PRAGMAS,
    Database,
    InvalidValue,
    Migration,
    Parameters,
    Rows,
    quoted,
    statements_of,
    words_of,
)
from ._functions import LOCAL, MAX_ARGUMENTS, UNSAFE, Functions
from ._library import LIBRARY_ID, WriterVfs, translated

LARGEST_ROWID: Final = 2**63 - 1
"""Once a table has it, SQLite chooses rowids at random, so members would differ."""
MAX_ROW_BYTES: Final = 64 << 20
_BUILDS_JSON: Final = re.compile("jsonb?_(array|array_insert|insert|object|quote|replace|set)")
_SHOWN: Final = 80
_CACHE_KIB: Final = 16 << 10
_STEPS_PER_CHECK: Final = 100_000
"""How many instructions SQLite executes between two checks for an interruption that came just before its statement."""
_MARK: Final = f" -- {token_hex(8)}"
"""Ends our own statements. They are cached by their text, and a cached one is not authorized again."""

_ERRORS_OF_VALUES: Final = (apsw.Error, sqlite3.Error, ArithmeticError, LookupError, TypeError, ValueError, BufferError)
"""What a statement can raise, also for its parameters and its results."""
_STATEMENT_ERRORS: Final = {
    apsw.SQLITE_AUTH,
    apsw.SQLITE_CONSTRAINT,
    apsw.SQLITE_ERROR,
    apsw.SQLITE_MISMATCH,
    apsw.SQLITE_RANGE,
    apsw.SQLITE_TOOBIG,
}
"""The errors that a statement causes on every member. All others are failures of one machine."""
_FORBIDDEN: Final = {
    apsw.SQLITE_ANALYZE: "ANALYZE",
    apsw.SQLITE_ATTACH: "ATTACH",
    apsw.SQLITE_CREATE_VTABLE: "a virtual table",
    apsw.SQLITE_TRANSACTION: "beginning or ending a transaction",
}


class _Connection(Database):
    """A connection that refuses what is not a part of the replicated state. One thread at a time may use it."""

    _refused_functions = UNSAFE

    def __init__(self, path: str, *settings: str, vfs: WriterVfs | None = None) -> None:
        self.path = path
        self.is_interrupted = False
        self._trusted = False
        self._explanation = ""
        self._closing = threading.Lock()
        flags = apsw.SQLITE_OPEN_READWRITE | (apsw.SQLITE_OPEN_CREATE if vfs else 0)
        with as_sqlite3():
            self.raw = raw = apsw.Connection(path, flags, vfs.name if vfs else None)
        try:
            raw.config(apsw.SQLITE_DBCONFIG_DEFENSIVE, 1)
            # A misspelt name in double quotes would be a string, and turn into a column once there is one.
            raw.config(apsw.SQLITE_DBCONFIG_DQS_DDL, 0)
            raw.config(apsw.SQLITE_DBCONFIG_DQS_DML, 0)
            raw.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, 1)  # it would take long, and the file is deleted anyway
            raw.limit(apsw.SQLITE_LIMIT_LENGTH, MAX_ROW_BYTES)
            raw.limit(apsw.SQLITE_LIMIT_FUNCTION_ARG, MAX_ARGUMENTS)
            raw.drop_modules(None)  # tables such as dbstat, which describe the file; those for JSON stay
            raw.convert_binding = _as_text
            for setting in ("synchronous = OFF", *settings):
                self.run(f"PRAGMA {setting}")
            self.read_version()
        except BaseException:
            raw.close()
            raise
        raw.authorizer = self._authorize  # only once: setting it discards all prepared statements
        raw.set_progress_handler(lambda: self.is_interrupted, _STEPS_PER_CHECK)

    def interrupt(self) -> None:
        """Make the running statement and all later ones fail. Any thread may call this."""
        self.is_interrupted = True
        with self._closing, suppress(apsw.ConnectionClosedError):  # SQLite must not be interrupted while it closes
            self.raw.interrupt()

    def read_version(self) -> None:
        """Update ``version`` from the database."""
        [(self.version,)] = self.run("PRAGMA user_version")

    def run(self, sql: str) -> list[Any]:
        """Run a statement of our own, to which no restrictions apply; return its rows."""
        self._trusted = True
        try:
            return self.raw.execute(sql + _MARK).fetchall()
        except apsw.Error as error:
            raise translated(error) from None
        finally:
            self._trusted = False

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """See :meth:`Database.execute`."""
        sql, _ = _single(sql)
        return Rows(*self._start(sql, parameters))

    def _start(self, sql: str, parameters: Parameters) -> tuple[Iterable[Any], Callable[[], list[str]]]:
        """Run a statement; return its rows, and a function for the names of its columns."""
        if self.is_interrupted:
            raise sqlite3.OperationalError("interrupted")
        self._explanation = ""
        try:
            cursor = self.raw.execute(sql, parameters)
            try:
                columns = [name for name, _ in cursor.get_description()].copy
            except apsw.ExecutionCompleteError:  # it has no rows
                return (), partial(self._columns_of, sql, parameters)
            return self._fetch(cursor, sql, parameters), columns
        except _ERRORS_OF_VALUES as error:
            raise self._error(error, sql, parameters) from None

    def _fetch(self, cursor: apsw.Cursor, sql: str, parameters: Parameters) -> Iterable[Any]:
        with closing(cursor):  # an unfinished statement would keep its transaction open
            return cursor.fetchall()

    def _columns_of(self, sql: str, parameters: Parameters) -> list[str]:
        with suppress(*_ERRORS_OF_VALUES):  # a statement that has changed the schema may no longer be valid
            return self._compile(sql, parameters)
        return []

    def _compile(self, sql: str, parameters: Parameters) -> list[str]:
        """Compile a statement without running it; return the names of its columns.

        A cached statement notices a change of the schema only when it runs, and each member has other ones cached.
        """
        columns: list[str] = []

        def inspect(cursor: apsw.Cursor, *_: object) -> bool:
            columns.extend(name for name, _ in cursor.get_description())
            return False

        with closing(self.raw.cursor()) as cursor, suppress(apsw.ExecTraceAbort):
            cursor.exec_trace = inspect
            cursor.execute(sql, parameters, can_cache=False)
        return columns

    def _error(self, error: Exception, sql: str, parameters: Parameters) -> Exception:
        """Return the exception for the application. It tells a wrong statement from a wrong value."""
        if isinstance(error, apsw.Error) and getattr(error, "result", apsw.SQLITE_ERROR) not in _STATEMENT_ERRORS:
            return translated(error)
        compiles = True
        try:
            self._compile(sql, parameters)
        except _ERRORS_OF_VALUES as first:
            error, compiles = first, False
        if self._explanation:
            return sqlite3.NotSupportedError(self._explanation)
        if isinstance(error, sqlite3.Error):
            return error
        if isinstance(error, KeyError):
            return sqlite3.ProgrammingError(f"the parameter {error} is missing")
        if not isinstance(error, apsw.Error):  # a number that is too large, or text that is not Unicode
            return InvalidValue(f"a value cannot be converted: {error}")
        if isinstance(error, apsw.SQLError) and "non-deterministic use of" in str(error) and compiles:
            return translated(error, sqlite3.IntegrityError)  # 'now' has reached a constraint or an index
        if isinstance(error, apsw.SQLError) and (compiles or "too many SQL variables" in str(error)):
            return translated(error, InvalidValue)
        return translated(error)

    def _authorize(self, action: int, name: str | None, other: str | None, schema: str | None, _by: str | None) -> int:
        name = other if action == apsw.SQLITE_FUNCTION else name
        if self._trusted or not (what := self._forbidden(action, (name or "").lower(), schema)):
            return apsw.SQLITE_OK
        self._explanation = f"{what} is not allowed in a replicated database"
        return apsw.SQLITE_DENY

    def _forbidden(self, action: int, name: str, schema: str | None) -> str:
        """Return a description of an action if it is forbidden, or else an empty string."""
        if action == apsw.SQLITE_PRAGMA and name not in SCHEMA_PRAGMAS:
            return f"PRAGMA {name}"
        if action == apsw.SQLITE_FUNCTION and name in self._refused_functions:
            return f"{name}()"
        if action == apsw.SQLITE_INSERT and schema == "temp":
            return "a temporary table, view or trigger"
        return _FORBIDDEN.get(action, "")

    def close(self) -> None:
        """Close the connection, and roll back its transaction. Idempotent."""
        with self._closing:
            self.raw.close(True)


class Reader(_Connection):
    """A connection that cannot write."""

    def __init__(self, path: str) -> None:
        super().__init__(path, "query_only = ON")
        self.may_be_abandoned = self.is_abandoned = False
        self._in_use = threading.Lock()

    def abandon(self) -> None:
        """End the transaction of an interrupted query whose thread is busy outside SQLite. Any thread may call this."""
        if self.may_be_abandoned and self._in_use.acquire(blocking=False):
            try:
                self.close()
                self.is_abandoned = True
            finally:
                self._in_use.release()

    def _forbidden(self, action: int, name: str, schema: str | None) -> str:
        if action == apsw.SQLITE_SAVEPOINT:
            return "a savepoint in a read"
        return super()._forbidden(action, name, schema)

    def begin(self) -> None:
        """Keep seeing the current state until :meth:`end`."""
        self.run("BEGIN")
        self.read_version()  # the transaction begins with its first read

    def end(self) -> None:
        """See the newest state again."""
        if self.raw.in_transaction:
            self.run("ROLLBACK")
        self.read_version()


class ThreadReader(Reader):
    """A reader for one job in a thread. It sees the state at its creation, and fetches rows as they are needed."""

    def __init__(self, path: str) -> None:
        super().__init__(path)
        self.begin()

    def _start(self, sql: str, parameters: Parameters) -> tuple[Iterable[Any], Callable[[], list[str]]]:
        with self._in_use:
            return super()._start(sql, parameters)

    def _columns_of(self, sql: str, parameters: Parameters) -> list[str]:
        with self._in_use:
            return super()._columns_of(sql, parameters)

    def _fetch(self, cursor: apsw.Cursor, sql: str, parameters: Parameters) -> Iterator[Any]:
        while True:
            with self._in_use:
                if self.is_interrupted:
                    raise sqlite3.OperationalError("interrupted")
                try:
                    row = next(cursor, None)
                except _ERRORS_OF_VALUES as error:
                    raise self._error(error, sql, parameters) from None
            if row is None:
                return
            yield row


class Writer(_Connection):
    """The connection that applies the log. It never copies the write-ahead log into the database by itself."""

    _refused_functions = LOCAL

    def __init__(self, path: str) -> None:
        self._vfs = WriterVfs(os.path.dirname(path))
        settings = ("journal_mode = WAL", "foreign_keys = ON", f"cache_size = -{_CACHE_KIB}")
        try:
            super().__init__(path, *settings, vfs=self._vfs)
        except BaseException:
            self._vfs.unregister()
            raise
        self.log_pages = 0
        """The length of the write-ahead log."""
        self.copied_pages = 0
        """How much of it is known to be in the database."""
        [(self.page_bytes,)] = self.run("PRAGMA page_size")
        self._functions = Functions(self.raw, self._vfs)
        self._failure: Exception | None = None
        """The failure of this machine, if there was one. The application cannot suppress it."""
        self._aborted: Exception | None = None
        """The error that has ended the current transaction, as ``OR ROLLBACK`` does."""
        self.raw.set_update_hook(self._row_changed)
        self.raw.set_wal_hook(self._committed)

    def _row_changed(self, _action: int, _schema: str, table: str, rowid: int) -> None:
        if rowid == LARGEST_ROWID:  # the statement goes on, and may differ, so the whole transaction has to end
            self._aborted = self._aborted or sqlite3.IntegrityError(f"the largest rowid is not allowed in {table}")

    def _committed(self, _connection: apsw.Connection, _schema: str, pages: int) -> int:
        if pages <= self.log_pages:  # it has started over
            self.copied_pages = 0
        self.log_pages = pages
        return apsw.SQLITE_OK

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """See :meth:`Database.execute`."""
        self._check()
        sql, keyword = _single(sql)
        if keyword in ("create", "alter"):
            _check_definition(sql)
        self.raw.set_last_insert_rowid(LARGEST_ROWID)  # stands for none
        try:
            rows, columns = self._start(sql, parameters)
        except (sqlite3.Error, MemoryError) as error:
            self._record(error)
            self._check()
            raise
        self._check()
        if keyword not in ("insert", "replace", "update", "delete"):
            return Rows(rows, columns)
        rowid = self.raw.last_insert_rowid()
        return Rows(rows, columns, self.raw.changes(), None if rowid == LARGEST_ROWID else rowid)

    def _record(self, error: BaseException) -> None:
        if self._failure is not None:
            return
        code = getattr(error, "sqlite_errorcode", apsw.SQLITE_ERROR) & 0xFF
        if isinstance(error, MemoryError):
            self._failure = error
        elif code == apsw.SQLITE_FULL and not self._vfs.is_disk_full:
            self._aborted = self._aborted or sqlite3.IntegrityError("a table with AUTOINCREMENT has used up its rowids")
        elif code not in _STATEMENT_ERRORS:
            kind = StorageFull if code == apsw.SQLITE_FULL else StorageFailed
            self._failure = kind("an update", self.path, str(error))
        elif isinstance(error, sqlite3.Error) and not self.raw.in_transaction:
            self._aborted = self._aborted or error

    def _check(self) -> None:
        if error := self._failure or self._aborted:
            raise error
        if not self.raw.in_transaction:
            raise sqlite3.ProgrammingError("the database is used after the function that got it has returned")

    @contextmanager
    def transaction(self, context: ApplyContext) -> Iterator[None]:
        """Commit the statements of the block, or roll them back if it raises.

        :raises StorageFailed: if SQLite has failed for a reason other than a statement, even if the block caught that.
        """
        self._functions.start(context)
        self._aborted, self._vfs.is_disk_full = None, False  # a checkpoint may have found it full
        try:
            self.run("BEGIN")
            yield
            self._check()
            self.run("COMMIT")
        except BaseException as error:
            self._record(error)
            if self._failure is not None and self._failure is not error:
                raise self._failure from error
            raise
        finally:
            self._aborted = None
            if self.raw.in_transaction:
                self._roll_back()

    def _roll_back(self) -> None:
        try:
            self.run("ROLLBACK")
        except sqlite3.Error as error:
            self._failure = self._failure or StorageFailed("a rollback", self.path, str(error))
            raise self._failure from error

    def apply(self, apply: Callable[[Database, Any, ApplyContext], Any], command: Any, context: ApplyContext) -> Any:
        """Apply a command in a transaction; return its result.

        :raises DomainError: if ``apply`` raises one, breaks a constraint, or has a value that SQLite cannot use.
        """
        try:
            with self.transaction(context):
                return apply(self, command, context)
        except sqlite3.IntegrityError as error:
            raise DomainError("constraint", str(error)) from error
        except sqlite3.DataError as error:
            raise DomainError("invalid_value", str(error)) from error

    def migrate(self, own_tables: str, migrations: Mapping[int, Migration], context: ApplyContext) -> None:
        """Run a script, and the migrations that are missing for the version of ``context``, in one transaction."""
        self.run("PRAGMA foreign_keys = OFF")  # so that tables can be rebuilt; it has no effect within a transaction
        with self.transaction(context):
            self.executescript(own_tables)
            for version in sorted(each for each in migrations if self.version < each <= context.version):
                self._run_migration(version, migrations[version], context)
                self.version = version
            self.check_foreign_keys()
            self._check_triggers()
            self.mark(context.version)
        self.version = context.version
        self.run("PRAGMA foreign_keys = ON")

    def _run_migration(self, version: int, migration: Migration, context: ApplyContext) -> None:
        where = f"migration {version}"
        try:
            if not isinstance(migration, str):
                migration(self, context)
                return
            for line, statement in statements_of(migration):
                where = f"migration {version}, line {line} ({' '.join(statement.split())[:_SHOWN]})"
                self.execute(statement)
        except sqlite3.Error as error:
            error.args = (f"{where}: {error}",)
            raise

    def _check_triggers(self) -> None:
        """Compile each trigger. SQLite would notice a mistake in one only when a command needs it."""
        for name, table, sql in self.run("SELECT name, tbl_name, sql FROM sqlite_master WHERE type = 'trigger'"):
            columns = [quoted(row[1]) for row in self.run(f"PRAGMA table_info({quoted(table)})")]
            statements = {
                "insert": f"INSERT INTO {quoted(table)} DEFAULT VALUES",
                "delete": f"DELETE FROM {quoted(table)}",
                "update": f"UPDATE {quoted(table)} SET {', '.join(f'{each} = {each}' for each in columns)}",
            }
            self._explanation = ""
            try:
                self._compile(next(statements[word] for word in words_of(sql) if word in statements), ())
            except apsw.Error as error:
                raise sqlite3.OperationalError(f"the trigger {name} cannot run: {self._explanation or error}") from None

    def check_foreign_keys(self) -> None:
        """Check all foreign keys.

        :raises sqlite3.IntegrityError: if one is broken.
        """
        for table, rowid, parent, _ in self.run("SELECT * FROM pragma_foreign_key_check LIMIT 1"):
            raise sqlite3.IntegrityError(f"row {rowid} of {table} refers to a row that is missing in {parent}")

    def mark(self, version: int) -> None:
        """Record in the database the version of its tables, and that this library has computed its indexes."""
        self.run(f"PRAGMA user_version = {version}")
        self.run(f"PRAGMA application_id = {LIBRARY_ID}")

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._functions.close()
        super().close()
        self._vfs.unregister()


@contextmanager
def as_sqlite3() -> Iterator[None]:
    """Raise the exceptions of ``sqlite3`` in place of those of APSW."""
    try:
        yield
    except apsw.Error as error:
        raise translated(error) from None


@lru_cache(maxsize=256)
def _single(sql: str) -> tuple[str, str]:
    """Return the one statement in a text, and the keyword that says what it does. APSW would run several."""
    statements = [statement for _, statement in islice(statements_of(sql), 2)] if ";" in sql else [sql]
    if len(statements) > 1:
        raise sqlite3.ProgrammingError("You can only execute one statement at a time.")
    statement = "".join(statements)
    words = words_of(statement)
    keyword, depth = next(words, ""), 0
    if keyword == "with":  # the keyword is the first word after a table expression, other than a comma
        for word, following in pairwise(words):
            depth += (word == "(") - (word == ")")
            if word == ")" and not depth and following not in (",", "as"):
                return statement, following
    return statement, keyword


def _check_definition(sql: str) -> None:
    """Refuse a table or an index that computes JSON from its columns.

    Whether such a function takes a text for JSON depends on where the value comes from, which SQLite forgets when it
    stores the row. So an index would not match its table.
    """
    words = list(words_of(sql))
    if {"index", "table"} & set(words[:3]) and "select" not in words:
        for default, _, function, bracket in zip(words, words[1:], words[2:], words[3:], strict=False):
            if bracket == "(" and default != "default" and _BUILDS_JSON.fullmatch(function):
                raise sqlite3.NotSupportedError(f"{function}() is not allowed in an index, a constraint or a column")


def _as_text(_cursor: apsw.Cursor, position: int, value: object) -> str:
    """Convert a parameter of a type that SQLite lacks."""
    if isinstance(value, Enum):
        return str(value.value)
    if isinstance(value, Decimal | UUID | dt.date | dt.time):
        return str(value)  # a datetime has a space between date and time, as in SQLite's functions
    raise InvalidValue(f"parameter {position} is of type {type(value).__qualname__}, which SQLite cannot store")
