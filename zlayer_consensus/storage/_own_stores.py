"""The marks in a data directory whose node has a log store or a snapshot store of the user's own.

A mark has the name of the store's factory, for messages. That name is never imported.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from .._util.sync import replace_file
from .._util.text import safe_text
from ..errors import StorageError, StorageFailed, WrongIdentity
from ._files import RealFileSystem
from ._log.identity import read_identity

_KINDS: Final = ("log", "snapshot")
_MAX_NAME: Final = 200


def own_stores(directory: str) -> dict[str, str]:
    """Return the names of the stores that keep a directory's data outside our files, by ``log`` and ``snapshot``."""
    names = {}
    for kind in _KINDS:
        with suppress(OSError), open(_mark(directory, kind), "rb") as file:
            # Version 0.5.0 left the mark empty.
            names[kind] = safe_text(file.read(_MAX_NAME).decode(errors="replace").strip()) or "a store of your own"
    if "log" in names and _has_our_log(directory):  # that store is built on ours
        del names["log"]
    return names


def check_own_stores(directory: str, names: dict[str, str]) -> None:
    """Refuse a data directory that was used with another kind of store, whose data would seem lost. Blocks.

    :param names: those of the node's own stores, by ``log`` and ``snapshot``.
    :raises WrongIdentity: if it is refused.
    """
    for kind, name in own_stores(directory).items():
        if kind not in names:
            found = f"{name}; name that {kind} store again, or delete {_mark(directory, kind)} if it has no data"
            raise WrongIdentity(directory, f"{kind} store", "the one in files", found)
    if "log" in names and _has_our_log(directory) and not os.path.exists(mark := _mark(directory, "log")):
        found = f"a log in files; drop log_store, or create the empty file {mark} if that store uses these files"
        raise WrongIdentity(directory, "log store", names["log"], found)


def mark_own_stores(directory: str, names: dict[str, str]) -> None:
    """Check a data directory as :func:`check_own_stores` does, and record the names in it. Blocks.

    :raises StorageFailed: if a mark cannot be written.
    """
    check_own_stores(directory, names)
    for kind, name in names.items():
        mark = _mark(directory, kind)
        try:
            replace_file(mark, f"{name}\n".encode(), 0o600)
        except OSError as error:
            if not os.path.exists(mark):  # otherwise the node can start, as it has to on a full disk
                raise StorageFailed("write", mark, error.strerror or str(error)) from error


def _mark(directory: str, kind: str) -> str:
    return os.path.join(directory, f"own-{kind}-store")


def _has_our_log(directory: str) -> bool:
    """Return whether the directory has the log of a cluster in our files, even a damaged one."""
    try:
        identity = read_identity(RealFileSystem(), directory)
    except StorageError:
        return True
    return identity is not None and bool(identity.cluster_id)
