"""Restores a backup: creates the data directories of a new cluster that starts with the saved state."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from typing import TypeVar

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from .._encoding import _cbor
from ..errors import StorageError, StorageFailed
from ..raft import NEW_CLUSTER, Entry, EntryKind, HardState, LogWrite, Member, Membership, SnapshotPoint
from ..storage._executor import InlineExecutor
from ..storage.files import IFileSystem
from ..storage.interfaces import Identity
from ..storage.log._segment_files import SegmentFiles
from ..storage.log._writer import LogWriter
from ..storage.log.identity import write_identity
from ..storage.log.recovery import Layout
from ..storage.log.run_ids import make_run_ids
from ..storage.log.segment import SegmentHeader
from ..storage.snapshots._file_store import FileStateMachine
from .backup import BackupDamage, BackupFile
from .repair import discard

__all__ = ["NewMember", "restore_backup"]

_T = TypeVar("_T")
_SEGMENT_BYTES = 64 << 10
"""Size of the first segment. The node creates the next one with the configured size."""
_ID_BYTES = 16


@dataclass(frozen=True, slots=True)
class NewMember:
    """A member of the new cluster.

    :param node_id: the node id. It may have been used in the old cluster.
    :param peer_address: the address for other nodes.
    :param client_address: the address for clients.
    :param name: the name of the member.
    :param directory: the data directory. It must not exist yet, but its parent must.
    """

    node_id: int
    peer_address: str
    client_address: str
    name: str
    directory: str


def restore_backup(
    files: IFileSystem,
    backup: BackupFile,
    members: Sequence[NewMember],
    origin: bytes,
    time_ms: int,
    random_bytes: Callable[[int], bytes],
    advance: Callable[[int], None] = lambda _size: None,
) -> bytes:
    """Create the data directories for the members of a new cluster, and return the id of the cluster.

    Each directory has the snapshot, with only the given members, all as voters, and a log that continues it with
    one entry, which marks the start of the new cluster. All members have that entry, so it is committed. The
    directories are created under temporary names that end with ``.tmp``, and renamed when all of them are durable. If
    this fails or is interrupted, they are deleted.

    :param backup: a verified backup.
    :param origin: the encoded member list, as the daemon derives it from its configuration.
    :param time_ms: the wall-clock time in ms since 1970, for the state machine's ``on_new_cluster``.
    :param random_bytes: generates the ids of the cluster and of the incarnations.
    :param advance: called with the number of bytes written since the last call, over all members.
    :raises StorageFailed: if a directory exists, or the disk fails.
    :raises BackupDamage: if the file has changed since it was verified.
    """
    for each in members:
        for path, why in ((each.directory, "it exists already"), (_temporary(each.directory), "a restore left it")):
            if files.exists(path):
                raise StorageFailed("mkdir", path, f"{why}; delete it, or choose another directory")
    cluster_id = random_bytes(_ID_BYTES)
    incarnations = {each.node_id: random_bytes(_ID_BYTES) for each in members}
    old = backup.header.manifest.point
    membership = replace(
        Membership.initial(
            Member(each.node_id, incarnations[each.node_id], each.peer_address, each.client_address, each.name)
            for each in members
        ),
        levels=old.membership.levels.for_new_cluster(),
        schema=old.membership.schema,
    )
    note = _cbor.dumps({"restore": 1, "old_cluster": backup.header.cluster_id, "new_cluster": cluster_id})
    first = Entry.make(old.last.index + 1, old.last.term, EntryKind.NOOP, NEW_CLUSTER + note, time_ms, old.elapsed_ms)
    renamed: list[str] = []
    try:
        for each in members:
            identity = Identity(each.node_id, incarnations[each.node_id], cluster_id, origin, name=each.name)
            _make(files, _temporary(each.directory), identity, membership, first, backup, random_bytes, advance)
        for each in members:
            renamed.append(each.directory)
            files.rename(_temporary(each.directory), each.directory)
            files.sync_dir(each.directory.rpartition("/")[0] or ("/" if each.directory.startswith("/") else "."))
    except BaseException:
        # If only some directories were left, their nodes would start and wait for the others forever.
        for each in members:
            with suppress(StorageError):
                if each.directory in renamed and not files.exists(_temporary(each.directory)):
                    files.rename(each.directory, _temporary(each.directory))
                discard(files, _temporary(each.directory))
        raise
    return cluster_id


def _temporary(directory: str) -> str:
    return f"{directory}.tmp"


def _make(
    files: IFileSystem,
    directory: str,
    identity: Identity,
    membership: Membership,
    first: Entry,
    backup: BackupFile,
    random_bytes: Callable[[int], bytes],
    advance: Callable[[int], None],
) -> None:
    files.mkdir(directory)
    point = replace(backup.header.manifest.point, membership=membership)
    _save_snapshot(files, directory, point, backup, advance)
    _create_log(files, directory, identity, point, random_bytes)
    _append_committed(files, directory, identity.node_id, first, random_bytes)
    files.sync_dir(directory)


def _save_snapshot(
    files: IFileSystem, directory: str, point: SnapshotPoint, backup: BackupFile, advance: Callable[[int], None]
) -> None:
    store = FileStateMachine(directory, {}, _no_command, executor=InlineExecutor(), file_system=files)
    _done(store.open())
    try:
        receiver = store.receiver(replace(backup.header.manifest, point=point))
        for part, offset, data in backup.chunks():
            _done(receiver.write(part, offset, data))
            advance(len(data))
        _done(receiver.publish())
    except ValueError as error:
        raise BackupDamage(f"it has changed since it was verified: {error}") from error
    finally:
        _done(store.close())


def _no_command(_state: object, _command: object) -> None:
    raise AssertionError("a restore applies no commands")


def _create_log(
    files: IFileSystem, directory: str, identity: Identity, point: SnapshotPoint, random_bytes: Callable[[int], bytes]
) -> None:
    """Create an empty log that continues the snapshot. The identity is written last: it marks the log as complete."""
    layout, last = Layout(directory), point.last
    files.mkdir(layout.wal)
    files.sync_dir(directory)
    state = HardState(last.term, 0, last.index)
    salt = int.from_bytes(random_bytes(4), "little")
    header = SegmentHeader(
        identity.cluster_id, identity.node_id, identity.incarnation, 1, _SEGMENT_BYTES, salt, 0, 0,
        last, last, state, last.index,
    )  # fmt: skip
    _, file = SegmentFiles(files, layout.wal, layout.reserve, _SEGMENT_BYTES, 0).create(header, _SEGMENT_BYTES)
    file.close()
    make_run_ids(files, directory)
    write_identity(files, directory, identity)


def _append_committed(
    files: IFileSystem, directory: str, node_id: int, entry: Entry, random_bytes: Callable[[int], bytes]
) -> None:
    size = _SEGMENT_BYTES
    writer = LogWriter(files, Layout(directory), node_id, random_bytes, size, size, size, 0)
    try:
        writer.open()
        writer.commit([LogWrite(entries=(entry,), hard_state=HardState(entry.term, 0, entry.index))])
    except BaseException:
        writer.close(False)
        raise
    writer.close(True)


def _done(waiting: Deferred[_T]) -> _T:
    """Return the result of a Deferred that has already fired, as all do with an ``InlineExecutor``."""
    found: list[_T | Failure] = []
    _ = waiting.addBoth(found.append)
    [value] = found
    if isinstance(value, Failure):
        value.raiseException()
    return value
