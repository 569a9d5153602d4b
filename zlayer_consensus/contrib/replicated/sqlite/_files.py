"""Converts between snapshots and ordinary SQLite files."""

from __future__ import annotations

import sqlite3
from collections.abc import Iterator
from typing import TYPE_CHECKING, Final, cast

from ....node import Application
from ._database import APPLICATION_ID, STATE_KIND

if TYPE_CHECKING:
    from ._machine import DatabaseMachine

SQLITE_MAGIC: Final = b"SQLite format 3\0"
"""The first bytes of a database file."""
_JOURNAL_MODE: Final = slice(18, 20)


def ordinary_file(chunks: Iterator[bytes]) -> Iterator[bytes]:
    """Yield the contents of a database file from the state machine's chunks of a snapshot.

    :raises ValueError: if the state is not a database.
    """
    first = bytearray(next(chunks, b""))
    if not first.startswith(SQLITE_MAGIC):
        raise ValueError("its state is not in SQLite")
    first[_JOURNAL_MODE] = 1, 1  # without a write-ahead log, it can be read in a directory that cannot be written
    first[APPLICATION_ID] = bytes(4)
    yield bytes(first)
    yield from chunks


def snapshot_file(application: Application, source: str, directory: str) -> str:
    """Check an ordinary database, and copy it into a directory; return the path of the copy, which is a snapshot.

    :raises ValueError: if it cannot be the application's state, or cannot be read or copied.
    """
    machine: object = application.make_machine()
    if getattr(machine, "state_kind", "") != STATE_KIND:
        raise ValueError(f"the state of the application {application.name} is not in SQLite")
    try:
        return cast("DatabaseMachine", machine).adopt(source, directory)
    except sqlite3.Error as error:
        raise ValueError(f"SQLite cannot read or copy it: {error}") from error
