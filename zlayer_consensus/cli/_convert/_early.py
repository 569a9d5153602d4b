"""Reads the newest snapshot in a backup or a data directory from before version 0.1.0.

Three commits stand for the formats of that time. Their segments, records and frames are those of today. The identity
file, the header of a backup and the manifest have other keys. At the first commit, entries lack the cluster time, and
sessions some of their fields.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from hashlib import sha256
from itertools import count
from struct import Struct
from typing import Any, BinaryIO, Final, NamedTuple

from ..._encoding import cbor
from ...errors import StorageCorrupt
from ...node import shapes_in
from ...raft import ConsensusConfig, Entry, EntryKind, LogId, Member, Membership, SnapshotPoint
from ...storage import (
    BATCH,
    SEAL,
    FrameReader,
    RealFileSystem,
    Reset,
    Truncate,
    list_segments,
    scan_records,
    walk_payload,
)
from .._converter import OldState
from ._snapshot import NeedsOldVersion, OldSnapshot

_NO_LEVEL: Final = "718c05c6"
_LEVEL_1: Final = "f49ea783"
_LEVEL_2: Final = "77dc95bc"
_SEALED: Final = Struct("<8sII32s")
"""Precedes the header of a backup and the manifest: magic, format, length and digest."""
_SNAPSHOT_NAME: Final = re.compile(r"(\d+)-\d+(?:\+(\d+))?")
"""The index and the term of a snapshot, and how often it was taken again."""


class _Part(NamedTuple):
    """The place of a part of a snapshot, in a backup or in a file of its own."""

    path: str
    start: int
    size: int

    def read(self, offset: int, size: int) -> bytes:
        with open(self.path, "rb") as file:
            file.seek(self.start + offset)
            return file.read(size)


def read_early_backup(path: str) -> OldSnapshot:
    """Return the snapshot in a backup.

    :raises StorageCorrupt: if it is damaged.
    """
    with open(path, "rb") as file:
        header = _unsealed(file)
        start = file.tell()

    manifest = cbor.loads(header["manifest"])
    parts = []
    for size, _digest in manifest["parts"]:
        parts.append(_Part(path, start, size))
        start += size
    return _snapshot(manifest, parts, header["cluster_id"], header["cluster_name"], header.get("stale_of"))


def read_early_directory(directory: str) -> OldSnapshot:
    """Return the newest snapshot in the directory of a stopped node.

    :raises NeedsOldVersion: if the log has commands after it.
    :raises StorageCorrupt: if the snapshot or the log is damaged.
    """
    if os.path.exists(f"{directory}/run_ids"):
        commit = _LEVEL_2
    elif os.path.exists(f"{directory}/lives"):
        commit = _LEVEL_1
    else:
        commit = _NO_LEVEL

    newest = _newest_snapshot(directory)
    if newest is None:
        raise _needs_snapshot(commit)
    with open(f"{newest}/manifest", "rb") as file:
        manifest = _unsealed(file)
    if _has_commands_after(manifest["index"], directory, commit):
        raise _needs_snapshot(commit)

    parts = [_Part(f"{newest}/{number}", 0, size) for number, (size, _digest) in enumerate(manifest["parts"])]
    with open(f"{directory}/identity", "rb") as file:
        identity = cbor.loads(file.read()[20:])  # read_identity has verified the head
    cluster_name = cbor.loads(identity["origin"])[0] if identity["origin"] else ""
    return _snapshot(manifest, parts, identity["cluster_id"], cluster_name, identity["node_id"])


def _needs_snapshot(commit: str) -> NeedsOldVersion:
    # These commits take no snapshot when they stop.
    return NeedsOldVersion(commit, "take a backup while it runs, or a snapshot just before you stop it cleanly")


def _unsealed(file: BinaryIO) -> Any:
    """Read the header of a backup, or a manifest."""
    head = file.read(_SEALED.size)
    if len(head) == _SEALED.size:
        _magic, _format, length, digest = _SEALED.unpack(head)
        body = file.read(length)
        if sha256(head.removesuffix(digest) + body).digest() == digest:
            return cbor.loads(body)
    raise StorageCorrupt(file.name, 0, "the checksum does not match")


def _newest_snapshot(directory: str) -> str | None:
    store = f"{directory}/snap"
    if not os.path.isdir(store):
        return None
    names = filter(None, map(_SNAPSHOT_NAME.fullmatch, os.listdir(store)))
    newest = max(names, key=lambda found: [int(each) for each in found.groups("0")], default=None)
    return None if newest is None else f"{store}/{newest[0]}"


# The log


def _has_commands_after(index: int, directory: str, commit: str) -> bool:
    """Return whether the log has a command or a timer after an index, committed or not."""
    decode = _entry_without_cluster_time if commit == _NO_LEVEL else Entry.decode
    first = None
    for payload in _batches(directory, index):
        for change in walk_payload(payload, decode):
            if isinstance(change, Entry):
                is_command = change.kind in (EntryKind.COMMAND, EntryKind.TIMER)
                if first is None and is_command and change.index > index:
                    first = change.index
            elif isinstance(change, Reset):
                first = None
            elif isinstance(change, Truncate) and first is not None and change.last < first:
                first = None
    return first is not None


def _entry_without_cluster_time(raw: bytes) -> Entry:
    """Decode an entry whose header lacks the eight bytes after its index, its term and the leader's clock."""
    return Entry.decode(raw[:24] + bytes(8) + raw[24:])


def _batches(directory: str, index: int) -> Iterator[bytes]:
    """Yield the payloads of the log's records.

    :raises StorageCorrupt: unless the log is intact from ``index`` to its end.
    """
    files = RealFileSystem()
    segments = list_segments(files, directory)
    incomplete = StorageCorrupt(f"{directory}/wal", 0, "a segment of the log is missing")
    if not segments:
        raise incomplete

    is_sealed = False
    for expected, segment in zip(count(segments[0].seq), segments):
        if segment.header is None:
            raise StorageCorrupt(segment.path, 0, segment.problem)
        if segment.seq != expected or segments[0].base > index + 1:
            raise incomplete
        is_sealed = False
        for record in scan_records(files, segment.path, segment.header, decodes=False):
            if record.header is None or record.payload is None:
                raise StorageCorrupt(segment.path, record.offset, record.problem)
            is_sealed = record.header.type == SEAL
            if record.header.type == BATCH:
                yield record.payload
    if is_sealed:
        raise incomplete


# The snapshot


def _snapshot(
    manifest: Any, parts: list[_Part], cluster_id: bytes, cluster_name: str, member: int | None
) -> OldSnapshot:
    for part, (_size, digest) in zip(parts, manifest["parts"], strict=True):
        if not os.path.exists(part.path) or sha256(part.read(0, part.size)).digest() != digest:
            raise StorageCorrupt(part.path, part.start, "a part of the snapshot is damaged or missing")

    recorded = manifest["membership"]
    if "schema" in recorded:
        commit = _LEVEL_2
    elif "levels" in recorded:
        commit = _LEVEL_1
    else:
        commit = _NO_LEVEL

    streams = len(parts) - manifest.get("files", 0)
    chunks = (chunk for part in parts[:streams] for chunk in FrameReader(part.size).feed(part.read(0, part.size)))
    sessions = _session_chunks(chunks, commit, manifest["index"])
    shapes = shapes_in(recorded["schema"]) if recorded.get("schema") else {}
    toolkit_level, version = recorded.get("levels", (0, 1))
    state = OldState(chunks, shapes, version, toolkit_level, [part.read for part in parts[streams:]])

    members = {row[0]: Member(*row) for row in recorded["members"]}
    elapsed_ms = manifest.get("elapsed_ms", manifest["time_ms"])  # sessions have expired by the one time that there was
    last = LogId(manifest["term"], manifest["index"])
    point = SnapshotPoint(last, Membership.initial(members.values()), manifest["time_ms"], elapsed_ms)
    return OldSnapshot(commit, cluster_id, cluster_name, point, sessions, state, member)


def _session_chunks(chunks: Iterator[bytes], commit: str, index: int) -> list[bytes]:
    """Take the session table from the beginning of a snapshot, and return it in the present form."""
    head = cbor.loads(next(chunks))
    tables = list(iter(lambda: cbor.loads(next(chunks)), []))

    if commit == _NO_LEVEL:
        _format, settings = head
        if settings is not None:
            settings.append(ConsensusConfig().session_reply_bytes)
        for rows in tables:
            for _session, _last_ms, _floor, replies in rows:
                # The index of a reply's entry was not kept. That of the snapshot is no lower.
                replies[:] = [[sequence, digest, index, reply] for sequence, digest, reply in replies]
    return [cbor.dumps(each) for each in (head, *tables, [])]
