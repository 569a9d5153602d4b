"""Refuses a write that reads a shadow table, in which FTS5 keeps its data. Such tables differ between members.

Only the leader checks, before it runs a statement. The check looks at the tables that the compiled program opens, which
include those of views and triggers, but not those of FTS5's own statements. The authorizer would not do: it also
reports FTS5's own statements, and misses ``b`` in ``SELECT x FROM a JOIN b USING (name)``.
"""

from __future__ import annotations

import sqlite3
from contextlib import closing
from typing import Final

from ._changes import Values
from ._writer import Writer

_CHANGES_SCHEMA: Final = frozenset(["create", "alter", "drop"])
_OPENS_FOR_READING: Final = frozenset(["OpenRead", "ReopenIdx"])
"""The instructions whose second operand is the root page of a table or an index."""
_MAX_ACCEPTED: Final = 256
_ROOTS_OF_SHADOWS: Final = """
    SELECT rootpage, tbl_name FROM sqlite_master
    WHERE tbl_name IN (SELECT name FROM pragma_table_list WHERE type = 'shadow')
"""
_LINKS_TO_SHADOWS: Final = """
    SELECT child.name, link."table" FROM sqlite_master AS child, pragma_foreign_key_list(child.name) AS link
    WHERE child.type = 'table'
    AND lower(link."table") IN (SELECT lower(name) FROM pragma_table_list WHERE type = 'shadow')
"""


class ShadowTableGuard:
    """Checks the statements of one connection, each only once as long as the schema stays the same."""

    def __init__(self, connection: Writer) -> None:
        self._connection = connection
        self._accepted: set[str] = set()
        self._tables: dict[int, str] | None = None
        """The shadow tables by their root pages, once a check has needed them."""
        self._version: int | None = None
        """The version of the committed schema; None if this transaction may have changed the schema."""

    def begin(self, schema_version: int) -> None:
        """Note that a transaction has begun."""
        if schema_version != self._version:
            self._forget()
        self._version = schema_version

    def start(self, is_migration: bool) -> None:
        """Note that a command or a migration begins.

        The previous command may have been undone. In a migration, programs lack the triggers that foreign keys fire.
        """
        if is_migration or self._version is None:
            self._forget()

    def check(self, sql: str, keyword: str, values: Values) -> None:
        """Check a statement that can write. One that does not compile raises the error of APSW.

        :raises sqlite3.NotSupportedError: if it reads a shadow table.
        """
        if sql not in self._accepted and keyword != "reindex":  # which opens all tables, but changes no row
            self._check_program(sql, values)
            if len(self._accepted) >= _MAX_ACCEPTED:
                self._accepted.clear()
            self._accepted.add(sql)

        may_restore_schema = keyword == "rollback" and self._version is None
        if keyword in _CHANGES_SCHEMA or may_restore_schema:
            self._forget()

    def _check_program(self, sql: str, values: Values) -> None:
        if self._tables is None:
            self._tables = _shadow_tables_by_page(self._connection)
        for page in _pages_read(self._connection, sql, values):
            if page in self._tables:
                raise sqlite3.NotSupportedError(
                    f"reading {self._tables[page]} is not allowed in a statement that can write, also through a view "
                    "or a trigger, because the shadow tables of FTS5 differ between members"
                )

    def _forget(self) -> None:
        self._accepted.clear()
        self._tables = None
        self._version = None


def check_parents(connection: Writer) -> None:
    """Fail a command or a migration that has made a shadow table the parent of a foreign key.

    The writes of FTS5 would then read and change the child, or fail like a broken disk.

    :raises sqlite3.NotSupportedError: if so.
    """
    for child, parent in connection.control(_LINKS_TO_SHADOWS):
        error = sqlite3.NotSupportedError(
            f"a foreign key of {child} is not allowed to refer to {parent}, "
            "because the shadow tables of FTS5 differ between members"
        )
        connection.abort(error)
        raise error


def _shadow_tables_by_page(connection: Writer) -> dict[int, str]:
    # This also makes the connection load a changed schema, which EXPLAIN does not.
    return dict(connection.run(_ROOTS_OF_SHADOWS))


def _pages_read(connection: Writer, sql: str, values: Values) -> list[int]:
    """Return the root pages of the tables and indexes that a statement opens for reading, without running it."""
    pages: list[int] = []
    with closing(connection.raw.execute(sql, values, can_cache=False, explain=1)) as program:
        while True:
            try:
                _address, instruction, _cursor, page, *_ = next(program)
            except UnicodeDecodeError:  # this instruction loads a blob, which EXPLAIN shows as text
                continue
            except StopIteration:
                return pages
            if instruction in _OPENS_FOR_READING:
                pages.append(page)
