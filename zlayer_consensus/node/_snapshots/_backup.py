"""Reads a node's snapshot as a backup file."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from hashlib import sha256
from typing import Final

from ...storage import BACKUP_DIGEST_BYTES, BackupHeader, ISnapshotReader, encode_backup_head

_CHUNK_BYTES: Final = 256 << 10
"""Bytes that are read at a time. No more of a backup is in memory."""


class BackupReader:
    """A backup to read in chunks, from :meth:`ServerInterface.open_backup`. The node keeps it until it is closed.

    :param check_node: raises an error once the node has stopped, or may no longer give out this backup.
    """

    def __init__(self, header: BackupHeader, reader: ISnapshotReader, check_node: Callable[[], None]) -> None:
        head = encode_backup_head(header)
        self.index: int = reader.manifest.point.last.index
        """The log index of the state."""
        self.size: int = len(head) + reader.manifest.size + BACKUP_DIGEST_BYTES
        """The size of the file in bytes."""
        self._reader = reader
        self._check_node = check_node
        self._head = head
        self._digest = sha256(head)
        self._ranges = deque((part, 0, size) for part, (size, _) in enumerate(header.parts) if size)
        """What is left of each part: its number, an offset and a size."""
        self._has_ended = False

    async def read(self) -> bytes:
        """Return the next chunk of the file, which is empty at the end. Calls must not overlap, or follow an error."""
        self._check_node()
        if self._head:
            data = self._head
            self._head = b""
        elif self._ranges:
            part, offset, size = self._ranges.popleft()
            data = await self._reader.read(part, offset, min(size, _CHUNK_BYTES))  # it may return less
            if len(data) < size:
                self._ranges.appendleft((part, offset + len(data), size - len(data)))
            self._digest.update(data)
        elif not self._has_ended:
            data = self._digest.digest()
            self._has_ended = True
        else:
            data = b""
        return data

    def close(self) -> None:
        """Let the node delete the snapshot."""
        self._reader.close()
