"""The format of a backup file: a header with the manifest of a snapshot, the parts of the snapshot, and a digest.

The parts are copied as they are on disk, without decoding them.
"""

from __future__ import annotations

import hashlib
import struct
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import BinaryIO

from .._encoding import _cbor
from ..storage.interfaces import Manifest
from ..storage.snapshots.format import FrameReader, decode_manifest, encode_manifest

__all__ = ["BACKUP_DIGEST_BYTES", "BACKUP_MAGIC", "BackupDamage", "BackupFile", "BackupHeader", "encode_backup_head"]

BACKUP_DIGEST_BYTES = 32
"""Length of the SHA-256 digest at the end, which covers everything before it."""

BACKUP_MAGIC = b"ZLBACKUP"
"""The first bytes of a backup."""
_FORMAT = 1
_HEAD = struct.Struct("<8sII32s")
_MAX_BODY = 32 << 20
_CHUNK_BYTES = 1 << 20
_CLUSTER_BYTES = 16


class BackupDamage(ValueError):
    """A file is a damaged or incomplete backup, or not a backup at all; the message says which."""


@dataclass(frozen=True, slots=True)
class BackupHeader:
    """The header of a backup.

    :param cluster_id: the id of the cluster.
    :param cluster_name: the name of the cluster.
    :param application: the kind of state: ``kv``, or the class of the state machine.
    :param manifest: the manifest of the snapshot: position, members, time, parts.
    :param stale_of: None for a backup with every write that was acknowledged before it was started. Otherwise, the id
        of the member whose state was saved without a leader, so that the newest writes may be missing.
    """

    cluster_id: bytes
    cluster_name: str
    application: str
    manifest: Manifest
    stale_of: int | None = None


def encode_backup_head(header: BackupHeader) -> bytes:
    """Return the header as it is written before the parts."""
    body = _cbor.dumps(
        {
            "cluster_id": header.cluster_id,
            "cluster_name": header.cluster_name,
            "application": header.application,
            "manifest": encode_manifest(header.manifest),
            "stale_of": header.stale_of,
        }
    )
    return _HEAD.pack(BACKUP_MAGIC, _FORMAT, len(body), _digest(_FORMAT, body)) + body


def _digest(version: int, body: bytes) -> bytes:
    return hashlib.sha256(BACKUP_MAGIC + struct.pack("<II", version, len(body)) + body).digest()


class BackupFile:
    """Reads a backup from a file.

    :param file: the file, open for reading, at its beginning. For a single :meth:`verify`, it need not be seekable.
    :raises BackupDamage: if the header is damaged, or the file is not a backup.
    """

    def __init__(self, file: BinaryIO) -> None:
        self._file = file
        head = file.read(_HEAD.size)
        if len(head) < _HEAD.size or not head.startswith(BACKUP_MAGIC):
            raise BackupDamage("it does not begin like a backup")
        _, version, length, digest = _HEAD.unpack(head)
        body = file.read(min(length, _MAX_BODY))
        if len(body) != length or _digest(version, body) != digest:
            raise BackupDamage("the header is damaged")
        if version != _FORMAT:
            raise BackupDamage(f"it has format {version}, but this version supports only format {_FORMAT}")
        self.header = _header_of(body)
        """The header of the backup."""
        self.size = len(head) + length + self.header.manifest.size + BACKUP_DIGEST_BYTES
        """Size of the whole file in bytes."""
        self._start = len(head) + length
        self._head = head + body

    def verify(self, advance: Callable[[int], None] = lambda _size: None) -> None:
        """Read the parts, and check all digests and the framing of the chunks. Call it before :meth:`chunks`.

        :param advance: called with the number of bytes read since the last call.
        :raises BackupDamage: if the file is damaged or incomplete.
        """
        whole, manifest = hashlib.sha256(self._head), self.header.manifest
        for part, (size, digest) in enumerate(manifest.parts):
            sha = hashlib.sha256()
            frames = FrameReader(size)
            for offset, data in self._read_part(size):
                sha.update(data)
                whole.update(data)
                advance(len(data))
                try:
                    frames.feed(data)
                    if offset + len(data) == size:
                        frames.finish()
                except ValueError as error:
                    raise BackupDamage(f"part {part} of the snapshot is damaged: {error}") from None
            if sha.digest() != digest:
                raise BackupDamage(f"part {part} of the snapshot is damaged")
        end = self._file.read(BACKUP_DIGEST_BYTES + 1)
        if len(end) < BACKUP_DIGEST_BYTES:
            raise BackupDamage("it ends too early")
        if len(end) > BACKUP_DIGEST_BYTES:
            raise BackupDamage("there is more data after its end")
        if end != whole.digest():
            raise BackupDamage("the checksum of the file does not match")

    def chunks(self) -> Iterator[tuple[int, int, bytes]]:
        """Iterate over the parts in chunks: the number of the part, the offset in it, and the data.

        :raises BackupDamage: if the file ends too early.
        """
        self._file.seek(self._start)
        for part, (size, _) in enumerate(self.header.manifest.parts):
            for offset, data in self._read_part(size):
                yield part, offset, data

    def _read_part(self, size: int) -> Iterator[tuple[int, bytes]]:
        offset = 0
        while offset < size:
            data = self._file.read(min(_CHUNK_BYTES, size - offset))
            if not data:
                raise BackupDamage("it ends too early")
            yield offset, data
            offset += len(data)


def _header_of(body: bytes) -> BackupHeader:
    try:
        fields = _cbor.loads(body, max_items=_cbor.FEW_ITEMS)
        header = BackupHeader(
            fields["cluster_id"],
            fields["cluster_name"],
            fields["application"],
            decode_manifest(fields["manifest"]),
            fields["stale_of"],
        )
    except (ValueError, TypeError, KeyError) as error:
        raise BackupDamage(f"the header cannot be read: {error}") from None
    texts: tuple[object, ...] = header.cluster_name, header.application
    known: object = header.cluster_id
    stale_of: object = header.stale_of
    if (
        not isinstance(known, bytes)
        or len(known) != _CLUSTER_BYTES
        or not all(isinstance(each, str) for each in texts)
        or not (stale_of is None or type(stale_of) is int)
    ):
        raise BackupDamage("the header cannot be read")
    if not header.manifest.parts:
        raise BackupDamage("its snapshot has no state")
    return header
