"""Replaces the SQL functions whose results would differ between members."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from datetime import datetime, timedelta
from functools import partial
from hashlib import shake_256
from typing import Any, NoReturn

from ..storage import ApplyContext

_DATES = {name: name for name in ("date", "datetime", "julianday", "strftime", "time", "timediff", "unixepoch")}
_DATES |= {"current_date": "date", "current_time": "time", "current_timestamp": "datetime"}
_LOCAL = (
    "changes",
    "fts3_tokenizer",
    "last_insert_rowid",
    "sqlite_compileoption_get",
    "sqlite_compileoption_used",
    "sqlite_offset",
    "sqlite_source_id",
    "sqlite_version",
    "total_changes",
)
_EPOCH = datetime(1970, 1, 1)


class Functions:
    """Takes the time and random numbers of a connection from the entry that is applied.

    None of the functions is declared deterministic, so SQLite refuses them in indexes and generated columns. There,
    the argument ``'now'`` would corrupt the index.

    :param explain: is told why a call is refused, because SQLite drops the text of the exception.
    """

    def __init__(self, connection: sqlite3.Connection, explain: Callable[[str], object]) -> None:
        self._explain = explain
        self._original = sqlite3.connect(":memory:", check_same_thread=False)
        self.start(ApplyContext(0, 0, 0))
        for name, function in _DATES.items():
            connection.create_function(name, -1, partial(self._date, function))
        for name in _LOCAL:  # an authorizer would miss them in the default of a column
            for arguments in (0, 1, 2):
                connection.create_function(name, arguments, partial(self._refuse, f"{name}()"))
        connection.create_function("random", 0, lambda: int.from_bytes(self._random(8), signed=True))
        connection.create_function("randomblob", 1, self._random)

    def start(self, context: ApplyContext) -> None:
        """Use the time and the index of an entry from now on."""
        self._context, self._draws = context, 0

    def close(self) -> None:
        """Release the connection that has SQLite's own functions."""
        self._original.close()

    def _refuse(self, what: str, *_: object) -> NoReturn:
        self._explain(f"{what} is not allowed, because it can differ between members")
        raise ValueError(what)

    def _random(self, size: Any) -> bytes:
        size = max(1, int(size or 0))
        if size > self._original.getlimit(sqlite3.SQLITE_LIMIT_LENGTH):
            raise OverflowError
        self._draws += 1
        return shake_256(b"%d %d %d" % (self._context.index, self._context.time_ms, self._draws)).digest(size)

    def _date(self, function: str, *arguments: Any) -> Any:
        """Call SQLite's own function, with the time of the entry in place of the current time."""
        values = list(arguments)
        first = int(function == "strftime")  # its first argument is the format
        if len(values) == first or (len(values) > first and _keyword(values[first]) in ("subsec", "subsecond")):
            values.insert(first, "now")
        for position in range(first, len(values)):
            keyword = _keyword(values[position])
            if keyword == "now":
                now = _EPOCH + timedelta(milliseconds=self._context.time_ms)
                values[position] = now.isoformat(" ", "milliseconds")
            elif keyword in ("localtime", "utc"):
                self._refuse(f"the modifier '{keyword}'")
        return self._original.execute(f"SELECT {function}({', '.join('?' * len(values))})", values).fetchone()[0]


def _keyword(value: object) -> str:
    """Return an argument as SQLite compares it with its keywords."""
    text = value.decode("latin-1") if isinstance(value, bytes) else str(value)
    return text.partition("\0")[0].lower()
