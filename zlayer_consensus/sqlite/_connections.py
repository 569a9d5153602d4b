"""The connections to the database: one that writes, and any number that read."""

from __future__ import annotations

import sqlite3
import sys
import threading
from collections.abc import Callable, Iterator, Mapping
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from secrets import token_hex
from typing import Any, TypeAlias
from weakref import WeakSet

from ..errors import DomainError, StorageFailed, StorageFull
from ..storage import ApplyContext
from ._database import Database, Parameters, Rows
from ._functions import Functions
from ._rowids import guard_rowids, unguard_rowids

Migration: TypeAlias = str | Callable[[Database, ApplyContext], object]

_CHECKPOINT_PAGES = 1000
"""The length of the write-ahead log at which it is copied into the database, which takes a few milliseconds."""
_CHECKPOINT_PASSES = 4
_CACHE_KIB = 16 << 10
_STEPS_PER_CHECK = 100_000
"""How many instructions SQLite executes between two checks for an interruption."""
_MARK = f" -- {token_hex(8)}"
"""Ends our own statements. ``sqlite3`` caches statements by their text, and does not authorize a cached one again."""
_STATEMENT_ERRORS = {
    sqlite3.SQLITE_AUTH,
    sqlite3.SQLITE_CONSTRAINT,
    sqlite3.SQLITE_ERROR,
    sqlite3.SQLITE_MISMATCH,
    sqlite3.SQLITE_RANGE,
    sqlite3.SQLITE_TOOBIG,
}
"""The errors that a statement causes on every member. All others are failures of one machine."""
_FORBIDDEN = {
    sqlite3.SQLITE_ANALYZE: "ANALYZE",
    sqlite3.SQLITE_ATTACH: "ATTACH",
    sqlite3.SQLITE_CREATE_VTABLE: "a virtual table",
    sqlite3.SQLITE_TRANSACTION: "beginning or ending a transaction",
}
_SCHEMA_PRAGMAS = {"foreign_key_list", "index_info", "index_list", "index_xinfo", "table_info", "table_xinfo"}
_LOCAL_TABLES = {"dbstat", "sqlite_dbpage", "sqlite_stmt"}


class _Connection(Database):
    """A connection that refuses what is not a part of the replicated state. One thread at a time may use it."""

    def __init__(self, path: str, *settings: str) -> None:
        self.path = path
        self._interrupted = False
        self._trusted = False
        self._explanation = ""
        self.raw = sqlite3.connect(path, isolation_level=None, check_same_thread=False)
        try:
            for setting in ("synchronous = OFF", *settings):
                self.run(f"PRAGMA {setting}")
            self.read_version()
        except BaseException:
            self.raw.close()
            raise
        self.raw.set_authorizer(self._authorize)  # only once: setting it discards all prepared statements
        self.raw.set_progress_handler(self.is_interrupted, _STEPS_PER_CHECK)

    def is_interrupted(self) -> bool:
        """Return whether :meth:`interrupt` was called."""
        return self._interrupted

    def interrupt(self) -> None:
        """Make the running statement and all later ones fail. Any thread may call this."""
        self._interrupted = True

    def read_version(self) -> None:
        """Update ``version`` from the database."""
        [(self.version,)] = self.run("PRAGMA user_version")

    def run(self, sql: str) -> list[Any]:
        """Run a statement of our own, to which no restrictions apply; return its rows."""
        self._trusted = True
        try:
            return self.raw.execute(sql + _MARK).fetchall()
        finally:
            self._trusted = False

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """See :meth:`Database.execute`."""
        if self.is_interrupted():  # SQLite checks that only during long statements
            raise sqlite3.OperationalError("interrupted")
        self._explanation, handled = "", sys.exception()
        try:
            cursor = self.raw.execute(sql, parameters)
            return Rows(cursor, self._fetch(cursor))
        except sqlite3.Error as error:
            if self._explanation:
                raise sqlite3.NotSupportedError(self._explanation) from error
            if error.__context__ not in (None, handled):
                # A parameter was unusable. For a cached statement, sqlite3 hides that behind the previous error.
                raise error.__context__ from None
            raise

    def _fetch(self, cursor: sqlite3.Cursor) -> Any:
        return cursor.fetchall()  # an unfinished statement would keep its transaction open

    def _explain(self, explanation: str) -> None:
        self._explanation = explanation

    def _authorize(self, action: int, name: str | None, _: str | None, schema: str | None, _by: str | None) -> int:
        if self._trusted or not (what := self._forbidden(action, (name or "").lower(), schema)):
            return sqlite3.SQLITE_OK
        self._explain(f"{what} is not allowed in a replicated database")
        return sqlite3.SQLITE_DENY

    def _forbidden(self, action: int, name: str, schema: str | None) -> str:
        """Return a description of an action if it is forbidden, or else an empty string."""
        if action == sqlite3.SQLITE_PRAGMA and name not in _SCHEMA_PRAGMAS:
            return f"PRAGMA {name}"
        if action == sqlite3.SQLITE_READ and name in _LOCAL_TABLES:
            return f"the table {name}"
        if action == sqlite3.SQLITE_INSERT and schema == "temp":
            return "a temporary table, view or trigger"
        return _FORBIDDEN.get(action, "")

    def close(self) -> None:
        """Close the connection, and roll back its transaction. Idempotent."""
        self.raw.close()


class Reader(_Connection):
    """A connection that cannot write."""

    def __init__(self, path: str) -> None:
        super().__init__(path, "query_only = ON")

    def _forbidden(self, action: int, name: str, schema: str | None) -> str:
        if action == sqlite3.SQLITE_SAVEPOINT:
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
        self._cursors = WeakSet[sqlite3.Cursor]()
        self._closing = threading.Lock()
        self.begin()

    def _fetch(self, cursor: sqlite3.Cursor) -> Any:
        self._cursors.add(cursor)
        return cursor

    def _close_cursors(self) -> None:
        while self._cursors:  # an unfinished one would keep the transaction open, even after close()
            self._cursors.pop().close()

    def checkpoint(self) -> int:
        """End the transaction, and copy the write-ahead log into the database; return the log's length in pages."""
        self._close_cursors()
        self.raw.set_progress_handler(None, 0)
        length = 0
        uri = f"{Path(self.path).absolute().as_uri()}?mode=ro"
        # After a failure, the log still has the data.
        with suppress(sqlite3.Error), closing(sqlite3.connect(uri, uri=True)) as other:
            self.end()
            for _ in range(_CHECKPOINT_PASSES):  # each pass copies what was written during the one before
                # Before 3.51.3, SQLite can lose transactions if the writer starts the log over as a checkpoint begins.
                # A read transaction prevents either the one or the other (J-115).
                other.executescript("BEGIN; PRAGMA user_version")
                before, [(_, length, _)] = length, self.run("PRAGMA wal_checkpoint(PASSIVE)")
                other.rollback()
                if length - before < _CHECKPOINT_PAGES:
                    break
        return length

    def abort(self) -> None:
        """Like :meth:`interrupt`, but also end a running checkpoint, which can take minutes."""
        self.interrupt()
        # SQLite must not be interrupted while another thread closes the connection.
        with self._closing, suppress(sqlite3.ProgrammingError):
            self.raw.interrupt()

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._close_cursors()
        with self._closing:
            super().close()


class Writer(_Connection):
    """The connection that applies the log."""

    def __init__(self, path: str) -> None:
        super().__init__(path, "journal_mode = WAL", "foreign_keys = ON", f"cache_size = -{_CACHE_KIB}")
        self._functions = Functions(self.raw, self._explain)
        self._failure: Exception | None = None
        """The failure of this machine, if there was one. The application cannot suppress it."""
        self._aborted: Exception | None = None
        """The error with which SQLite has rolled back the current transaction, as ``OR ROLLBACK`` does."""
        self._migrating = False
        guard_rowids(self.run)

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """See :meth:`Database.execute`."""
        self._check()
        try:
            rows = super().execute(sql, parameters)
            if rows.rowcount < 0 and not rows.columns and not self._migrating:  # it may have created a table
                guard_rowids(self.run)
            return rows
        except OverflowError as error:  # any client could otherwise stop all members with a large number
            raise sqlite3.IntegrityError(f"a parameter is too large: {error}") from error
        except (sqlite3.Error, MemoryError) as error:
            self._record(error)
            raise

    def _record(self, error: BaseException) -> None:
        if self._failure is not None:
            return
        code = getattr(error, "sqlite_errorcode", sqlite3.SQLITE_ERROR) & 0xFF
        if isinstance(error, MemoryError):
            self._failure = error
        elif code not in _STATEMENT_ERRORS:
            kind = StorageFull if code == sqlite3.SQLITE_FULL else StorageFailed
            self._failure = kind("an update", self.path, str(error))
        elif isinstance(error, sqlite3.Error) and not self.raw.in_transaction:
            self._aborted = error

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
        self._aborted = None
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

        :raises DomainError: if ``apply`` raises one, or breaks a constraint.
        """
        try:
            with self.transaction(context):
                return apply(self, command, context)
        except sqlite3.IntegrityError as error:
            raise DomainError("constraint", str(error)) from error

    def migrate(self, migrations: Mapping[int, Migration], context: ApplyContext) -> None:
        """Run the migrations that are missing for the version of ``context``, in one transaction."""
        self.run("PRAGMA foreign_keys = OFF")  # so that tables can be rebuilt; it has no effect within a transaction
        self._migrating = True
        with self.transaction(context):
            unguard_rowids(self.run)
            for version in sorted(each for each in migrations if self.version < each <= context.version):
                migration = migrations[version]
                if isinstance(migration, str):
                    self.executescript(migration)
                else:
                    migration(self, context)
                self.version = version
            for table, rowid, parent, _ in self.run("SELECT * FROM pragma_foreign_key_check LIMIT 1"):
                raise sqlite3.IntegrityError(f"row {rowid} of {table} refers to a row that is missing in {parent}")
            self.run(f"PRAGMA user_version = {context.version}")
            guard_rowids(self.run)
        self._migrating = False
        self.version = context.version
        self.run("PRAGMA foreign_keys = ON")

    def allow_checkpoints(self, allowed: bool) -> None:
        """Switch automatic checkpoints on or off. Switching on also runs one, so that the log can start over."""
        with suppress(sqlite3.Error):  # SQLite ignores a failed checkpoint, too: the log still has the data
            self.run(f"PRAGMA wal_autocheckpoint = {_CHECKPOINT_PAGES if allowed else 0}")
            if allowed:
                self.run("PRAGMA wal_checkpoint(PASSIVE)")

    def close(self) -> None:
        """Close the connection. Idempotent."""
        self._functions.close()
        super().close()
