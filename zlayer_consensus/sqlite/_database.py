"""The interface through which an application runs SQL."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import Any, TypeAlias

Parameters: TypeAlias = Sequence[Any] | Mapping[str, Any]


def quoted(name: str) -> str:
    """Return a name as an identifier of SQL."""
    return '"' + name.replace('"', '""') + '"'


class Rows(Iterator[Any]):
    """The result of a statement: an iterator over its rows, which are tuples.

    There is no ``lastrowid``, because it depends on the history of a connection. Use ``RETURNING``.

    :ivar columns: the names of the columns.
    :ivar rowcount: how many rows an ``INSERT``, ``UPDATE`` or ``DELETE`` has changed; -1 for other statements.
    """

    def __init__(self, cursor: sqlite3.Cursor, rows: Iterable[Any]) -> None:
        self.columns: list[str] = [column[0] for column in cursor.description or ()]
        self.rowcount: int = cursor.rowcount
        self._rows = iter(rows)

    def __next__(self) -> Any:
        return next(self._rows)

    def fetchone(self) -> Any:
        """Return the next row, or None if there is none."""
        return next(self._rows, None)

    def fetchall(self) -> list[Any]:
        """Return the remaining rows."""
        return list(self._rows)


class Database:
    """The database, as ``apply``, migrations and reads get it. Do not use it after the function has returned.

    The methods raise the exceptions of :mod:`sqlite3`. Statements that are not allowed raise ``NotSupportedError``.

    :ivar version: the version of the application whose tables the database has; 0 before the cluster's first entry.
    """

    version: int = 0

    def execute(self, sql: str, parameters: Parameters = ()) -> Rows:
        """Run one statement. All its rows are fetched at once, except in a query."""
        raise NotImplementedError

    def executemany(self, sql: str, parameters: Iterable[Parameters]) -> None:
        """Run one statement for each set of parameters."""
        for each in parameters:
            self.execute(sql, each)

    def executescript(self, script: str) -> None:
        """Run statements that are separated by semicolons. Unlike the method of :mod:`sqlite3`, it does not commit."""
        statement = ""
        for part in script.split(";"):
            statement += f"{part};"
            if sqlite3.complete_statement(statement):
                self.execute(statement)
                statement = ""
        if statement:
            self.execute(statement)
