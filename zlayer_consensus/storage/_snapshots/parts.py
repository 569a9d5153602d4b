"""Reads and verifies published snapshots in directories. Everything here blocks."""

from __future__ import annotations

import hashlib
import posixpath

from ...errors import StorageCorrupt
from .._files import IFileSystem
from .._interfaces import Manifest
from .format import FrameReader

BLOCK_BYTES = 256 << 10
"""Default number of bytes to read at a time."""


def corrupt(path: str, offset: int, reason: str, last: int) -> StorageCorrupt:
    """Return the error for a damaged snapshot. It affects all entries up to the snapshot's position."""
    return StorageCorrupt(path, offset, reason, 1, last)


def check_size(files: IFileSystem, path: str, size: int, last: int) -> None:
    """Check that a part exists with the right size.

    :param last: the index of the snapshot's position.
    :raises StorageCorrupt: if the part is missing or has another size.
    """
    if not files.exists(path):
        raise corrupt(path, 0, "the part is missing", last)
    found = files.size(path)
    if found != size:
        raise corrupt(path, min(found, size), f"the part has {found} bytes instead of {size}", last)


def verify_part(files: IFileSystem, path: str, manifest: Manifest, part: int, block_bytes: int = BLOCK_BYTES) -> None:
    """Read a whole part and compare it with its manifest.

    :raises StorageCorrupt: if the part does not match the manifest.
    """
    size, digest = manifest.parts[part]
    last = manifest.point.last.index
    check_size(files, path, size, last)

    sha = hashlib.sha256()
    frames = FrameReader(size)
    try:
        for offset in range(0, size, block_bytes):
            block = files.read(path, offset, min(block_bytes, size - offset))
            sha.update(block)
            frames.feed(block)
        frames.finish()
    except ValueError as error:
        raise corrupt(path, frames.offset, str(error), last) from error
    if sha.digest() != digest:
        raise corrupt(path, 0, "the part's SHA-256 digest does not match the manifest", last)


class PartsReader:
    """Reads a published snapshot. Each part is verified as a whole before its first byte is returned.

    :param block_bytes: number of bytes to read at a time.
    """

    def __init__(self, files: IFileSystem, directory: str, manifest: Manifest, block_bytes: int) -> None:
        self._files = files
        self._block_bytes = block_bytes
        self._directory = directory
        self._manifest = manifest
        self._verified: set[int] = set()
        self._part = 0
        self._offset = 0
        self._frames: FrameReader | None = None

    def read(self, part: int, offset: int, size: int) -> bytes:
        """Read raw bytes of a part."""
        length, _ = self._manifest.parts[part]
        path = self._verify(part)
        wanted = min(size, length - offset)
        data = self._files.read(path, offset, wanted) if wanted else b""
        if len(data) != wanted:
            raise corrupt(path, offset + len(data), "the part ends too early", self._manifest.point.last.index)
        return data

    def _verify(self, part: int) -> str:
        """Verify a part, unless that was done before, and return its path."""
        path = posixpath.join(self._directory, str(part))
        if part not in self._verified:
            verify_part(self._files, path, self._manifest, part, self._block_bytes)
            self._verified.add(part)
        return path

    def chunks(self) -> list[bytes]:
        """Return the next chunks, about one block of data; an empty list at the end."""
        while self._part < len(self._manifest.parts):
            size, _ = self._manifest.parts[self._part]
            if self._frames is None:
                self._frames = FrameReader(size)
                self._offset = 0

            block = self.read(self._part, self._offset, self._block_bytes)
            self._offset += len(block)
            try:
                chunks = self._frames.feed(block)
            except ValueError as error:
                path = posixpath.join(self._directory, str(self._part))
                last = self._manifest.point.last.index
                raise corrupt(path, self._frames.offset, str(error), last) from error

            if self._offset == size:
                self._part += 1
                self._frames = None
            if chunks:
                return chunks
        return []
