"""Replaces the SQL functions whose results would differ between members."""

from __future__ import annotations

import sqlite3
from collections.abc import Callable
from functools import partial
from hashlib import shake_256
from typing import Any, Final, NoReturn, cast

import apsw

from ._database import InvalidValue
from ._library import WriterVfs

UNSAFE: Final = {"fts3_tokenizer", "load_extension"}
"""These can crash the process."""
LOCAL: Final = UNSAFE | {
    *("changes", "last_insert_rowid", "total_changes"),
    *("sqlite_compileoption_get", "sqlite_compileoption_used", "sqlite_offset", "sqlite_source_id", "sqlite_version"),
    *("fts5_source_id", "rtreecheck"),
}
"""These describe one connection, file or library. Their errors can be in the log, so the list must not change."""
_DETERMINISTIC: Final = """
    abs char coalesce concat concat_ws format glob hex if ifnull iif instr length like likelihood likely lower ltrim max
    min nullif octet_length printf quote random randomblob replace round rtrim sign soundex substr substring trim typeof
    unhex unicode unistr unistr_quote unlikely upper zeroblob

    acos acosh asin asinh atan atan2 atanh ceil ceiling cos cosh degrees exp floor ln log log10 log2 mod pi pow power
    radians sin sinh sqrt tan tanh trunc

    current_date current_time current_timestamp date datetime julianday strftime time timediff unixepoch

    avg count group_concat median percentile percentile_cont percentile_disc string_agg sum total
    cume_dist dense_rank first_value lag last_value lead nth_value ntile percent_rank rank row_number

    -> ->> json json_array json_array_insert json_array_length json_error_position json_extract json_group_array
    json_group_object json_insert json_object json_patch json_pretty json_quote json_remove json_replace json_set
    json_type json_valid jsonb jsonb_array jsonb_array_insert jsonb_extract jsonb_group_array jsonb_group_object
    jsonb_insert jsonb_object jsonb_patch jsonb_remove jsonb_replace jsonb_set
"""
"""The functions that are known to give the same result at every member, some because :class:`Functions` sees to it."""
MAX_ARGUMENTS: Final = 127
_FIRST_MODIFIER: Final = {"date": 1, "datetime": 1, "julianday": 1, "strftime": 2, "time": 1, "unixepoch": 1}
"""The position of the first modifier among the arguments of each date function."""


class NotAllowed(sqlite3.NotSupportedError, InvalidValue):
    """A value has led to a call that is not allowed."""


class Functions:
    """Takes the time and random numbers of a connection from the changes in the log.

    Without modifiers, the date functions are SQLite's own. With them, they pass through here, because nothing else can
    keep a value from selecting the machine's time zone. They are not declared deterministic, so SQLite refuses them in
    indexes and generated columns, which the argument ``'now'`` would corrupt.
    """

    def __init__(self, connection: apsw.Connection, vfs: WriterVfs) -> None:
        self._vfs = vfs
        self._original = apsw.Connection(":memory:", vfs=vfs.name)
        self._max_bytes = connection.limit(apsw.SQLITE_LIMIT_LENGTH)
        self._seed = self._statement = self._draws = 0
        # A function must have the same numbers of arguments as SQLite's own. Otherwise a schema could be valid here,
        # and invalid for every reader.
        define: Callable[[str, Any, int], None] = connection.create_scalar_function
        for function, first in _FIRST_MODIFIER.items():
            for count in range(first + 1, MAX_ARGUMENTS + 1):
                define(function, partial(self._date, function), count)
        known = set(_DETERMINISTIC.split())
        self.unknown: list[tuple[str, int]] = []
        """The name and the number of arguments of each function of this library that neither list has."""
        for name, arguments in cast("Any", self._original.execute("SELECT name, narg FROM pragma_function_list")):
            if name in LOCAL:  # older authorizers miss them in a column's default
                define(name, partial(_refuse, f"{name}()"), arguments)
            elif name not in known:
                self.unknown.append((name, arguments))
        define("random", lambda: int.from_bytes(self._random(8), signed=True), 0)
        define("randomblob", self._random, 1)

    def start(self, seed: int, time_ms: int) -> None:
        """Use the seed and the time of a command or a migration from now on."""
        self._seed = seed
        self._vfs.time_ms = time_ms

    def seed(self, statement: int) -> None:
        """Start the random numbers of a statement. They do not depend on those that earlier ones have drawn."""
        self._statement = statement
        self._draws = 0

    def close(self) -> None:
        """Release the connection that has SQLite's own functions."""
        self._original.close()

    def _random(self, size: Any) -> bytes:
        if type(size) is not int:
            size = self._original.execute("SELECT CAST(? AS INTEGER)", [size]).get or 0
        if size > self._max_bytes:
            raise InvalidValue("string or blob too big")
        self._draws += 1
        source = b"%d %d %d %d" % (self._seed, self._vfs.time_ms, self._statement, self._draws)
        return shake_256(source).digest(max(1, size))

    def _date(self, function: str, *arguments: Any) -> Any:
        for modifier in arguments[_FIRST_MODIFIER[function] :]:
            text = modifier.decode("latin-1") if isinstance(modifier, bytes) else str(modifier)
            if (keyword := text.partition("\0")[0].lower()) in ("localtime", "utc"):  # as SQLite compares them
                _refuse(f"the modifier '{keyword}'")
        return self._original.execute(f"SELECT {function}({', '.join('?' * len(arguments))})", arguments).get


def _refuse(what: str, *_: object) -> NoReturn:
    raise NotAllowed(f"{what} is not allowed, because it can differ between members")
