"""Marker files, which record in a data directory that its node uses a custom log store or snapshot store.

A custom store may keep its data anywhere. Without these marks, a node that is started with another store would look as
if it had lost its data. A mark contains the name of the store's factory, which is used in messages and never imported.
A further, empty file records that the log store has belonged to a cluster, so that the loss of its data is noticed.
"""

from __future__ import annotations

import os
from contextlib import suppress
from typing import Final

from .._util.sync import replace_file
from .._util.text import safe_text
from ..errors import ClusterTooOld, StorageCorrupt, StorageError, StorageFailed, WrongIdentity
from ._files import RealFileSystem
from ._log.identity import read_identity
from ._offline.inspect_snapshots import list_snapshots

_KINDS: Final = ("log", "snapshot")
_HAS_CLUSTER: Final = "own-log-has-cluster"
_MAX_NAME: Final = 200
_UNNAMED: Final = "a store of your own"
"""The name of a store whose mark is empty, as it is if an operator has created it."""


def own_stores(directory: str) -> dict[str, str]:
    """Return the names of the custom stores that keep a directory's data. The keys are ``log`` and ``snapshot``.

    A custom store that is built on one of this package's file stores is left out, because its data can be read.
    """
    names = {}
    for kind in _KINDS:
        with suppress(OSError), open(_mark(directory, kind), "rb") as file:
            name = safe_text(file.read(_MAX_NAME).decode(errors="replace").strip())
            if not _has_our_files(directory, kind):
                names[kind] = name or _UNNAMED
    return names


def check_own_stores(directory: str, names: dict[str, str]) -> None:
    """Refuse a data directory that was used with another kind of store, whose data would seem lost. Blocks.

    :param names: the names of the custom stores that the node is started with. The keys are ``log`` and ``snapshot``.
    :raises WrongIdentity: if the directory is refused.
    """
    for kind, name in own_stores(directory).items():
        if kind not in names:
            found = f"{name}; name that {kind} store again, or delete {_mark(directory, kind)} if it has no data"
            raise WrongIdentity(directory, f"{kind} store", "the one in files", found)

    for kind, name in names.items():
        mark = _mark(directory, kind)
        if _has_our_files(directory, kind) and not os.path.exists(mark):
            found = (
                f"the one in files. Drop that {kind} store; to change to it, replace the member with an empty one (see "
                f'"Write a store" in the documentation). Only if it reads these files, create the empty file {mark}'
            )
            raise WrongIdentity(directory, f"{kind} store", name, found)


def mark_own_stores(directory: str, names: dict[str, str], has_cluster: bool) -> None:
    """Record the names of a node's own stores, once they have opened and fit together. Blocks.

    :param has_cluster: whether the log store belongs to a cluster. If it does, it has its data, so another name than
        that in the mark is accepted: its factory may have been renamed.
    :raises WrongIdentity: if an empty log store has taken the place of another one.
    :raises StorageFailed: if a mark cannot be written.
    """
    former = own_stores(directory).get("log", _UNNAMED)
    if not has_cluster and former not in (_UNNAMED, names.get("log")):
        found = f"{former}; name that log store again, or delete {_mark(directory, 'log')} if it has no data"
        raise WrongIdentity(directory, "log store", f"{names.get('log')}, which is empty", found)

    for kind, name in names.items():
        mark = _mark(directory, kind)
        try:
            replace_file(mark, f"{name}\n".encode(), 0o600)
        except OSError as error:
            # An existing mark is good enough, because a node has to be able to start on a full disk.
            if not os.path.exists(mark):
                raise StorageFailed("write", mark, error.strerror or str(error)) from error


def check_cluster_mark(directory: str, location: str, has_cluster: bool) -> None:
    """Record that a custom log store belongs to a cluster, or refuse one that did so before and is now empty. Blocks.

    :param location: the location of the log store, for the error.
    :raises StorageCorrupt: if the store is refused.
    """
    mark = os.path.join(directory, _HAS_CLUSTER)
    if os.path.exists(mark):
        if not has_cluster:
            raise StorageCorrupt(location, 0, f"it is empty, but {mark} shows that it has belonged to a cluster", 1)
    elif has_cluster:
        with suppress(OSError):  # a node has to start on a full disk, too; its next start tries again
            replace_file(mark, b"", 0o600)


def _mark(directory: str, kind: str) -> str:
    return os.path.join(directory, f"own-{kind}-store")


def _has_our_files(directory: str, kind: str) -> bool:
    """Return whether this package's file store of this kind has data in the directory, even if it is damaged.

    A log counts only if it belongs to a cluster.
    """
    try:
        if kind == "snapshot":
            snapshots, _ = list_snapshots(RealFileSystem(), directory)
            return bool(snapshots)
        identity = read_identity(RealFileSystem(), directory)
    except (StorageError, ClusterTooOld):
        return True
    return identity is not None and bool(identity.cluster_id)
