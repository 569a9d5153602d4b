"""The former snapshot of a database: an SQLite file that has its timers in a table of their own."""

from __future__ import annotations

import os
import shutil
import sqlite3
from collections.abc import Iterator
from contextlib import closing
from functools import partial
from typing import Final

from ....._encoding.shapes import Shape
from ....._seam import Converter, OldState
from ..._conversion._records import definition_of, former_records
from .._adoption import replace_records
from .._connections import RECORDS
from .._contents import tables_of
from .._database import quoted
from .._writer import Writer

_TIMERS: Final = "zconsensus_timers"
_WITH_OFFSET: Final = "????-??-?? ??:??:??*[+-]??:??"
_CHUNK_BYTES: Final = 256 << 10


class DatabaseConverter(Converter):
    """Moves the timers and the number of the last migration into the table of records."""

    @property
    def _path(self) -> str:
        return os.path.join(self.directory, "converted.sqlite")

    def convert_state(self, old: OldState) -> Iterator[bytes]:
        """See :meth:`Converter.convert_state`."""
        if old.shapes.get("state") is not None:
            raise ValueError("it is not the data of a database")
        with open(self._path, "wb") as file:
            file.writelines(old.chunks)

        # The version of a class has also risen with each change of a method, so its migrations were recorded.
        version = max(old.shapes.get("migrations", [old.version]), default=0)
        self._convert(version, old.shapes.get("request"))
        with open(self._path, "rb") as file:
            yield from iter(partial(file.read, _CHUNK_BYTES), b"")

    def convert_export(self, source: str) -> str:
        """See :meth:`Converter.convert_export`."""
        shutil.copyfile(source, self._path)
        if os.path.exists(f"{source}-wal"):  # a program has written to the file since
            shutil.copyfile(f"{source}-wal", f"{self._path}-wal")
        self._convert(None, None)
        return self._path

    def _convert(self, version: int | None, calls: Shape | None) -> None:
        """Convert the copy in place.

        :param version: the number of the last migration that has run; None to take it from the file.
        :param calls: the shape that the commands had, if it is known.
        """
        try:
            with closing(Writer(self._path)) as writer:
                tables = tables_of(writer)
                if RECORDS in tables:
                    raise ValueError("it needs no conversion; give it to zconsensus restore")
                if version is None:
                    [(version,)] = writer.run("PRAGMA user_version")
                timers = writer.run(f"SELECT call, due_ms, set_ms FROM {_TIMERS}") if _TIMERS in tables else []
                records = former_records(definition_of(self.application), timers, version, calls)

                with writer.transaction():
                    writer.control(f"DROP TABLE IF EXISTS {_TIMERS}")
                replace_records(writer, records)
                writer.run("PRAGMA wal_checkpoint(FULL)")
                self.warnings.extend(_times_with_offsets(writer))
        except sqlite3.Error as error:
            raise ValueError(f"SQLite cannot read it: {error}") from error


def _times_with_offsets(writer: Writer) -> Iterator[str]:
    """Name the columns with times that were stored with their offset. A parameter is now converted to UTC."""
    for table in tables_of(writer):
        for _, column, *_ in writer.run(f"PRAGMA table_info({quoted(table)})"):
            condition = f"{quoted(column)} GLOB '{_WITH_OFFSET}' AND {quoted(column)} NOT GLOB '*+00:00'"
            if writer.run(f"SELECT 1 FROM {quoted(table)} WHERE {condition} LIMIT 1"):
                yield (
                    f"{table}.{column} has times that are not in UTC, which a datetime in a parameter no longer "
                    "matches; docs/contrib/class-operation.rst has the migration for them"
                )
