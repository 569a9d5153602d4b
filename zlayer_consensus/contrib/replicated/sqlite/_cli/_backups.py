"""``zconsensus replicated export``, and its opposite for ``restore``: between backups and ordinary SQLite files."""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from tempfile import NamedTemporaryFile, TemporaryDirectory, TemporaryFile
from typing import BinaryIO

import click

from ....._seam import (
    FILE,
    NEW_FILE,
    CommandFailed,
    Output,
    SessionTable,
    at_time,
    common_options,
    open_regular,
    verified,
    without_sessions,
)
from ....._util.sync import sync_directory_of, sync_file
from .....errors import ExitCode
from .....node import Application
from .....raft import LogId, Member, Membership, SnapshotPoint
from .....storage import encode_backup
from .._files import SQLITE_MAGIC, ordinary_file, snapshot_file

_CHUNK_BYTES = 256 << 10


def is_database(path: str) -> bool:
    """Return whether a file begins like an SQLite database."""
    with open_regular(path) as file:
        return file.read(len(SQLITE_MAGIC)) == SQLITE_MAGIC


@contextmanager
def backup_of_database(path: str, application: Application, beside: str, time_ms: int) -> Iterator[BinaryIO]:
    """Return a temporary backup whose state is an ordinary SQLite file.

    :param beside: a directory, which need not exist, on the disk that is to hold temporary files.
    :raises CommandFailed: if the file cannot be the application's state.
    """
    from ....._seam import declaration_of  # it loads the node, which ``export`` does not need

    release = declaration_of(application, application.make_machine())
    stand_in = Member(1, bytes(16), "localhost:1", "localhost:2", "file")  # a restore replaces the members
    point = SnapshotPoint(LogId(1, 1), Membership.initial([stand_in], release.levels, release.schema), time_ms, 0)
    while not os.path.isdir(beside):
        beside = os.path.dirname(os.path.abspath(beside))

    def chunks() -> Iterator[bytes]:
        yield from SessionTable().snapshot()
        with open(copy, "rb") as file:
            yield from iter(lambda: file.read(_CHUNK_BYTES), b"")

    with TemporaryFile(dir=beside) as backup:
        with TemporaryDirectory(".tmp", "zconsensus-", beside) as directory:
            try:
                copy = snapshot_file(application, path, directory)
            except ValueError as error:
                raise CommandFailed(f"{path}: {error}", ExitCode.CONFIGURATION) from error
            backup.writelines(encode_backup(point, chunks))
        backup.seek(0)
        yield backup


@click.command("export")
@click.argument("source", metavar="BACKUP", type=FILE)
@click.argument("path", metavar="FILE", type=NEW_FILE)
@common_options
def export_command(source: str, path: str, out: Output) -> None:
    """Write the database in BACKUP to FILE, a new, ordinary SQLite file that only its owner can read.

    The application's state must be in SQLite. zconsensus restore takes such a file as well.
    """
    # SQLite would apply a journal that an earlier file of this name has left.
    for each in (path, f"{path}-wal", f"{path}-journal"):
        if os.path.lexists(each):
            raise CommandFailed(f"{each} exists already", ExitCode.CONFIGURATION)
    with open_regular(source) as opened:
        backup = verified(opened, source, out)
        if backup.has_commands or backup.header.manifest is None:
            text = "it has log entries that only a node can apply. Restore it, start a node, and back that up"
            raise CommandFailed(f"{source}: {text}", ExitCode.CONFIGURATION)
        with TemporaryDirectory(".tmp", "zconsensus-", os.path.dirname(path) or ".") as directory:
            with NamedTemporaryFile(dir=directory, delete=False) as file:
                try:
                    file.writelines(ordinary_file(without_sessions(backup.snapshot_chunks())))
                except ValueError as error:
                    raise CommandFailed(f"{source}: {error}", ExitCode.CONFIGURATION) from error
                file.flush()
                sync_file(file.fileno())
            os.rename(file.name, path)
    sync_directory_of(path)
    point = backup.header.snapshot
    fields = {"file": path, "index": point.last.index, "time_ms": point.time_ms}
    out.put("exported", fields, f"{path} has the state as of entry {point.last.index}, {at_time(point.time_ms)}")
