"""Turns an ordinary SQLite file into one that commands could have made. Everything here blocks."""

from __future__ import annotations

import os
import sqlite3
from collections.abc import Mapping
from contextlib import closing

import apsw

from ..storage import ApplyContext
from ._connections import LARGEST_ROWID, Writer, as_sqlite3
from ._contents import damage_in, digest, rebuild_indexes, rowid_names, schema_of, tables_of
from ._database import Migration, quoted

_NAMED = 5
"""How many differences between two schemas an error names."""


def adopt(
    source: str, directory: str, own_tables: str, migrations: Mapping[int, Migration], version: int, then: str
) -> str:
    """Copy a database into a directory, and check the copy; return its path.

    :param version: the version of the application whose tables it must have.
    :param own_tables: a script that creates the machine's own tables, unless they exist.
    :param then: a script that runs on the copy at the end.
    :raises ValueError: if it is refused.
    :raises sqlite3.Error: if it cannot be read or copied.
    """
    path = os.path.join(directory, "copy.sqlite")
    with closing(Writer(os.path.join(directory, "empty.sqlite"))) as empty:
        try:
            empty.migrate(own_tables, migrations, ApplyContext(1, 0, 0, version))
        except Exception as error:  # a function may raise anything
            raise ValueError(f"the application's migrations fail with {type(error).__name__}: {error}") from error
        expected = schema_of(empty)
    _copy(source, path)
    with closing(Writer(path)) as writer:
        with writer.transaction(ApplyContext(1, 0, 0, version)):
            writer.executescript(own_tables)
        _compare(schema_of(writer), expected)
        try:
            rebuild_indexes(writer, version)
            if damage := damage_in(writer, constraints=True):
                raise sqlite3.IntegrityError(f"its integrity check fails: {damage}")
            writer.check_foreign_keys()
        except sqlite3.IntegrityError as error:
            raise ValueError(str(error)) from error
        digest(writer)  # it fails for a value that is too large
        for table in tables_of(writer):
            if _has_largest_rowid(writer, table):
                raise ValueError(f"the table {table} has the largest rowid, {LARGEST_ROWID}, which is not allowed")
        with writer.transaction(ApplyContext(1, 0, 0, version)):
            writer.executescript(then)
        writer.run("PRAGMA wal_checkpoint(FULL)")
    return path


def _copy(source: str, path: str) -> None:
    """Copy the committed state of a database that may be in use, without the query planner's statistics."""
    with (
        as_sqlite3(),
        closing(apsw.Connection(os.path.abspath(source), apsw.SQLITE_OPEN_READONLY)) as original,
        closing(apsw.Connection(path)) as copy,
    ):
        original.set_busy_timeout(5000)
        if (encoding := original.pragma("encoding")) != "UTF-8":
            raise ValueError(f"its encoding is {encoding}, not UTF-8; load its .dump into a new file")
        with copy.backup("main", original, "main") as backup:
            backup.step()
        for (table,) in copy.execute("SELECT name FROM sqlite_master WHERE name GLOB 'sqlite_stat[1-4]'").fetchall():
            copy.execute(f"DROP TABLE {table!s}")


def _compare(found: Mapping[str, list[str]], expected: Mapping[str, list[str]]) -> None:
    differences = [
        f"it lacks {name}" if name not in found else f"{name} differs" if name in expected else f"it also has {name}"
        for name in sorted({*found, *expected})
        if found.get(name) != expected.get(name)
    ]
    if differences:
        more = f", and {len(differences) - _NAMED} more" if len(differences) > _NAMED else ""
        raise ValueError(
            f"its schema is not the one that the application's migrations make: {', '.join(differences[:_NAMED])}"
            f"{more}. The command .schema of the sqlite3 shell prints the statements for a migration"
        )


def _has_largest_rowid(writer: Writer, table: str) -> bool:
    if writer.run(f"PRAGMA index_xinfo({quoted(table)})"):  # only a table WITHOUT ROWID is an index
        return False
    if not (names := rowid_names(writer, table)):
        raise ValueError(f"the rowids of the table {table} cannot be checked, because its columns have all their names")
    return bool(writer.run(f"SELECT 1 FROM {quoted(table)} WHERE {names[0]} = {LARGEST_ROWID}"))
