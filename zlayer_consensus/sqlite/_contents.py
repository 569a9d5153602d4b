"""Digests and copies of a whole database. Everything here blocks."""

from __future__ import annotations

import itertools
import os
import shutil
import sqlite3
from contextlib import closing, suppress
from hashlib import sha256
from operator import methodcaller

from msgspec.msgpack import encode

from ..errors import StorageFull
from ._connections import Reader
from ._database import quoted

DIGEST_KIND = "sqlite rows 1"
CHUNK_BYTES = 256 << 10
_STEPS_PER_SYNC = 4
"""A step of a copy has 1024 pages, which is 4 MiB."""
_SPARE_BYTES = 32 << 20
"""The disk space that a copy leaves for the commands that are applied meanwhile."""
_VIRTUAL_COLUMN = 2


def digest(reader: Reader) -> bytes:
    """Hash the version, the names of tables and columns, and all rows with their rowids."""
    total = sha256(encode(reader.version))
    tables = reader.run(r"SELECT name FROM sqlite_master WHERE type = 'table' AND name NOT LIKE 'sqlite\_%' ESCAPE '\'")
    selects = {table: _select(reader, table) for (table,) in tables}
    if reader.run("SELECT 1 FROM sqlite_master WHERE name = 'sqlite_sequence'"):
        selects["sqlite_sequence"] = ["name", "seq"], "SELECT name, seq FROM sqlite_sequence ORDER BY name, seq"
    reader.raw.text_factory = methodcaller("decode", "latin-1")  # SQLite does not enforce valid UTF-8
    for table, (columns, select) in sorted(selects.items()):
        total.update(encode({table: columns}))
        with closing(reader.raw.execute(select)) as rows:
            for row in rows:
                total.update(encode(row))
    return total.digest()


def _select(reader: Reader, table: str) -> tuple[list[str], str]:
    """Return the stored columns of a table, and a statement that reads them in the order of the table's key."""
    described = reader.run(f"PRAGMA table_xinfo({quoted(table)})")
    columns = [name for _, name, *_, hidden in described if hidden != _VIRTUAL_COLUMN]
    values = [quoted(name) for name in columns]
    order = [
        f"{quoted(name)} COLLATE {quoted(collation)} {'DESC' if descending else 'ASC'}"
        for _, _, name, descending, collation, is_key in reader.run(f"PRAGMA index_xinfo({quoted(table)})")
        if is_key
    ]
    if not order:  # only a table WITHOUT ROWID is an index
        taken = {name.lower() for _, name, *_ in described}
        order = [name for name in ("rowid", "_rowid_", "oid") if name not in taken][:1]
        values += order
    ending = f"ORDER BY {', '.join(order)}" if order else "NOT INDEXED"
    return columns, f"SELECT {', '.join(values)} FROM {quoted(table)} {ending}"


def size_of(reader: Reader) -> int:
    """Return the size of the database in bytes."""
    return int(reader.run("PRAGMA page_count")[0][0] * reader.run("PRAGMA page_size")[0][0])


def copy_pages(path: str, reader: Reader) -> None:
    """Copy the database into a new file.

    :raises StorageFull: if the copy would fill the disk, which would stop the node.
    """
    needed, free = size_of(reader) + _SPARE_BYTES, shutil.disk_usage(os.path.dirname(path)).free
    if free < needed:
        raise StorageFull("a copy", reader.path, f"it needs {needed} bytes, and {free} are free")

    steps = itertools.count(1)

    def check(*_: int) -> None:
        if reader.is_interrupted():
            raise sqlite3.OperationalError("interrupted")
        # The copy need not be durable. But with gigabytes to write back, the kernel delays the log and `apply`, too.
        if next(steps) % _STEPS_PER_SYNC == 0:
            os.fsync(file.fileno())

    with open(path, "ab") as file, closing(sqlite3.connect(path)) as copy:
        copy.executescript("PRAGMA journal_mode = OFF; PRAGMA synchronous = OFF")
        reader.raw.backup(copy, pages=1024, progress=check)


def read_chunk(path: str, offset: int) -> bytes:
    """Return a chunk of a file; it is empty at the end."""
    with open(path, "rb") as file:
        file.seek(offset)
        return file.read(CHUNK_BYTES)


def append_chunk(path: str, chunk: bytes) -> None:
    """Append a chunk to a file, which is created if it is missing."""
    with open(path, "ab") as file:
        file.write(chunk)


def remove(path: str) -> None:
    """Delete the files of a database, as far as they exist."""
    for suffix in ("", "-wal", "-shm"):
        with suppress(FileNotFoundError):
            os.remove(path + suffix)
