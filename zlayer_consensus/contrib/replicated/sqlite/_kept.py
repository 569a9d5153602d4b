"""The note that lets the next start use the working copy. Everything here blocks.

The database is not synced while the node runs. So the note exists only from the end of an orderly stop, which has
synced the files, until the next start opens them.
"""

from __future__ import annotations

import os

from ...._util.sync import replace_file, sync_directory_of, sync_file
from ...._util.version import VERSION
from ._library import LIBRARY

_NOTE = "kept"


def seal(path: str, record: bytes) -> None:
    """Sync a database that is closed, and then store the node's record beside it.

    :raises OSError: if that fails.
    """
    directory = os.path.dirname(path)
    for each in (os.path.join(directory, name) for name in os.listdir(directory)):
        if not each.startswith(path):  # an unfinished copy, or a database that a snapshot has replaced
            os.remove(each)
    for each in _files_of(path):
        with open(each, "rb") as file:
            sync_file(file.fileno())
    sync_directory_of(path)
    replace_file(os.path.join(directory, _NOTE), _header(path) + record)


def unseal(directory: str) -> tuple[str, bytes]:
    """Delete the note durably; return the path of the database, and the record.

    :raises ValueError, OSError: if the files cannot be trusted.
    """
    note_path = os.path.join(directory, _NOTE)
    if not os.path.exists(note_path):
        raise ValueError("no orderly stop has left them")
    with open(note_path, "rb") as file:
        note = file.read()
    os.remove(note_path)
    sync_directory_of(note_path)

    path = os.path.join(directory, os.path.basename(note.partition(b"\n")[0].decode()))
    header = _header(path)
    if not note.startswith(header):
        raise ValueError("they have changed since the stop, or are of another version of the toolkit or of SQLite")
    return path, note.removeprefix(header)


def _header(path: str) -> bytes:
    files = " ".join(f"{each.st_size} {each.st_mtime_ns}" for each in map(os.stat, _files_of(path)))
    return f"{os.path.basename(path)}\n{VERSION}\n{LIBRARY}\n{files}\n".encode()


def _files_of(path: str) -> list[str]:
    return [each for each in (path, f"{path}-wal") if os.path.exists(each)]
