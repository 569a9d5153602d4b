"""A file system in memory, for a snapshot store without a disk."""

from __future__ import annotations

from posixpath import basename, dirname

from zope.interface import implementer

from ..errors import StorageFailed
from ._files import IFile, IFileLock, IFileSystem

_UNLIMITED = 1 << 60


@implementer(IFile, IFileLock)
class _File:
    def __init__(self, path: str) -> None:
        self.path = path
        self.data = bytearray()

    def write(self, offset: int, data: bytes) -> None:
        self.resize(max(offset, len(self.data)))
        self.data[offset : offset + len(data)] = data

    def zero(self, offset: int, size: int) -> None:
        self.write(offset, bytes(size))

    def resize(self, size: int) -> None:
        del self.data[size:]
        self.data += bytes(size - len(self.data))

    def sync(self) -> None:
        """Do nothing: there is no disk, no file descriptor, and no other process."""

    close = sync
    release = sync


@implementer(IFileSystem)
class MemoryFileSystem:
    """See :class:`IFileSystem`. It has a single user, so it does not lock, and does not check for misuse."""

    def __init__(self) -> None:
        self._entries: dict[str, _File | None] = {}
        """The files by path. None stands for a directory."""

    def mkdir(self, path: str) -> None:
        self._entries[path] = None

    def create(self, path: str) -> _File:
        file = _File(path)
        self._entries[path] = file
        return file

    def open(self, path: str) -> _File:
        file = self._entries.get(path)
        if file is None:
            raise StorageFailed("open", path, "there is no such file")
        return file

    def read(self, path: str, offset: int, size: int) -> bytes:
        return bytes(self.open(path).data[offset : offset + size])

    def size(self, path: str) -> int:
        return len(self.open(path).data)

    def exists(self, path: str) -> bool:
        return path in self._entries

    def list(self, path: str) -> list[str]:
        return sorted(basename(each) for each in self._entries if dirname(each) == path)

    def rename(self, old: str, new: str) -> None:
        moved = [each for each in self._entries if each == old or each.startswith(f"{old}/")]
        for path in moved:
            self._entries[new + path.removeprefix(old)] = self._entries.pop(path)

    def remove(self, path: str) -> None:
        del self._entries[path]

    def free(self, path: str) -> int:
        return _UNLIMITED

    def total(self, path: str) -> int:
        return _UNLIMITED

    def sync_dir(self, path: str) -> None:
        """Do nothing: there is no disk."""

    def lock(self, path: str) -> IFileLock:
        return _File(path)
