"""Reserves disk space for the next snapshot, so that no other program takes it. Everything here blocks."""

from __future__ import annotations

import posixpath
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from ...errors import StorageFailed, StorageFull
from .._files import IFileSystem

_BLOCK = 4096
"""The smallest unit of allocation of a file system."""
_STEP = 64 << 20
"""Maximum number of bytes to add at a time, because some file systems can reserve space only by writing."""


class SnapshotReserve:
    """A file that occupies disk space, and shrinks while a snapshot is written.

    On a full disk, deleted data frees space only after the next snapshot, and the snapshot itself needs space first.
    The contents do not matter, so the file is never synced. The next :meth:`hold` after a crash corrects its size.

    :param path: the path of the file.
    """

    def __init__(self, files: IFileSystem, path: str) -> None:
        self.size = 0
        """Number of reserved bytes."""
        self._files = files
        self._path = path
        self._wanted = 0
        self._keep = 0
        self._lowest_free = 0
        """The lowest free space since the last :meth:`hold`."""

    def open(self) -> None:
        """Find the reserve of an earlier process."""
        if self._files.exists(self._path):
            self.size = self._files.size(self._path)
        else:
            self.size = 0

    def hold(self, size: int, keep: int) -> None:
        """Reserve up to ``size`` bytes, using free space above ``keep``, or space that was freed since the last call.

        The first reservation may take half of the free space. A large reservation needs several calls.

        :param keep: free space to leave. If a write would leave less, :meth:`give` shrinks the reserve.
        :raises StorageFailed: if the disk fails. The store remains usable.
        """
        self._wanted = size
        self._keep = keep

        if size > self.size:
            free = self._free()
            if self.size:
                gained = free - self._lowest_free
            else:
                gained = free // 2
            available = max(free - keep, gained, 0)
            size = min(size, self.size + min(available, _STEP))

        self._resize(size)
        self._lowest_free = self._free()

    def give(self, size: int) -> None:
        """Shrink the reserve by the bytes about to be written, if too little would stay free otherwise."""
        if not self.size:
            return

        size = (size + _BLOCK - 1) // _BLOCK * _BLOCK  # rounded up to whole blocks
        free = self._free()
        self._lowest_free = min(self._lowest_free, free)
        if free < self._keep + size:
            with suppress(StorageFailed):
                self._resize(max(0, self.size - size))

    @contextmanager
    def refilled(self) -> Iterator[None]:
        """Add the space of a snapshot that is deleted in this context to the reserve, if the reserve needs it."""
        before = self._free()
        yield
        if self.size < self._wanted:
            with suppress(StorageFailed):
                freed = max(0, self._free() - before)
                self._resize(min(self._wanted, self.size + freed))

    def _free(self) -> int:
        return self._files.free(posixpath.dirname(self._path))

    def _resize(self, size: int) -> None:
        files = self._files
        path = self._path
        exists = files.exists(path)
        if size < self.size and not exists:
            self.size = 0  # another program has deleted the file
        elif size != self.size:
            if exists:
                file = files.open(path)
            else:
                file = files.create(path)
            try:
                file.resize(size)
                self.size = size
            except StorageFull:
                return  # another program has taken the space
            finally:
                file.close()
