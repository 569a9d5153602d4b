"""A file system in memory that can simulate power failures.

It keeps two versions of everything: one as programs see it, and one as it is on the disk. They differ in 512-byte
sectors, in file sizes, and in the names in each directory. Each difference may or may not survive a power failure.
"""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import lru_cache

from zope.interface import implementer

from ..errors import StorageFailed, StorageFull, StorageLocked
from ..storage import IFile, IFileLock, IFileSystem
from ._inodes import SECTOR, Content, Copier, Directory, Inode, Keep, Unsynced, image

__all__ = ["SECTOR", "Interrupted", "Keep", "SimulatedFileSystem", "Unsynced"]

_ENDLESS = 1 << 60


@lru_cache(4096)
def _parts(path: str) -> tuple[str, ...]:
    return tuple(part for part in path.split("/") if part)


@lru_cache(4096)
def _parent(path: str) -> tuple[str, str]:
    parent, _, name = path.rstrip("/").rpartition("/")
    return parent, name


class Interrupted(StorageFailed):
    """Raised when the process dies or the power fails before an operation. Earlier writes may be unsynced."""


@implementer(IFile)
class _SimulatedFile:
    def __init__(self, system: SimulatedFileSystem, path: str, content: Content) -> None:
        self.path = path
        self._system = system
        self._content = content
        self._closed = False

    def write(self, offset: int, data: bytes) -> None:
        self._check("write")
        self._system._grow("write", self.path, offset + len(data) - len(self._content.cached))
        self._content.write(offset, data, self._system._changed())

    def zero(self, offset: int, size: int) -> None:
        self.write(offset, bytes(size))

    def resize(self, size: int) -> None:
        self._check("resize")
        self._system._grow("resize", self.path, size - len(self._content.cached))
        self._content.resize(size, self._system._changed())

    def sync(self) -> None:
        try:
            self._check("sync")
        except Interrupted:
            raise
        except StorageFailed:
            # As in ext4, XFS and Btrfs: the pages count as clean, though they never reached the disk.
            self._content.dirty.clear()
            self._system._changed()
            raise
        if self._content.unequal:
            self._system._changed()
        self._content.sync()

    def close(self) -> None:
        self._closed = True

    def _check(self, operation: str) -> None:
        if self._closed:
            raise StorageFailed(operation, self.path, "the file was closed")
        self._system._begin(operation, self.path)


@implementer(IFileLock)
class _SimulatedLock:
    def __init__(self, held: set[str], path: str) -> None:
        self._held: set[str] | None = held
        self._path = path

    def release(self) -> None:
        if self._held is not None:
            self._held.discard(self._path)
            self._held = None


@implementer(IFileSystem)
class SimulatedFileSystem:
    """A file system in memory, with crashes and faults. Paths are absolute, and only ``/`` exists at first.

    :param capacity: the total size of all files, in bytes, above which writes raise ``StorageFull``; None: no limit.
    """

    def __init__(self, capacity: int | None = None) -> None:
        self.capacity = capacity
        self.volume = _ENDLESS
        """The size that :meth:`total` returns. It does not depend on ``capacity``."""
        self.operations: list[tuple[str, str]] = []
        """All operations so far, with their paths. Callers may clear the list."""
        self.before: Callable[[str, str], None] | None = None
        """Called before each operation with its name and path. It may raise, record, or block."""
        self.changes = 0
        """A counter that grows with every change, in memory or on the disk."""
        self.dead = False
        """Whether the process has died: every further operation raises ``StorageFailed`` and has no effect."""
        self.lost_files = self.torn_files = 0
        """How many files lost unsynced data in the crash that produced this disk, and how many lost only part of it."""
        self.lost_renames = 0
        """How many renames were lost in the crash that produced this disk."""
        self._faults: dict[str, tuple[int, str]] = {}
        self._root = Directory()
        self._locks: set[str] = set()

    # Faults and crashes

    def fail(self, operation: str, nth: int = 1, cause: str = "Input/output error") -> None:
        """Make the ``nth`` next ``operation`` raise ``StorageFailed``, once.

        :param operation: the name of a method: ``write``, ``sync``, ``sync_dir``, ``rename``, ``read`` and so on. After
            a failed ``sync``, the data never becomes durable, even if later syncs succeed, as in real kernels.
        """
        self._faults[operation] = (nth, cause)

    @property
    def failing(self) -> bool:
        """Whether a failure that :meth:`fail` has scheduled is still pending."""
        return bool(self._faults)

    def crash(self, keep: Keep = "none", process_only: bool = False) -> SimulatedFileSystem:
        """Return the file system after a power failure, or after the death of the process alone.

        This object does not change, so the same state can crash in many ways. The copy has no locks and no faults.

        :param keep: the unsynced changes that survive: ``none``, ``all``, ``prefix`` (the older half), a
            ``random.Random`` that chooses them, or a set of those that :meth:`unsynced` returns. A lost sector has its
            former content, or zeros if it was new.
        :param process_only: only the process dies: nothing is lost, and unsynced changes stay unsynced.
        """
        other = SimulatedFileSystem(self.capacity)
        other.volume = self.volume
        copier = Copier(None if process_only else keep)
        root = copier.copy(self._root)
        assert isinstance(root, Directory)
        other._root = root
        other.lost_files = copier.lost
        other.torn_files = copier.torn
        other.lost_renames = copier.renames
        return other

    def image(self) -> Hashable:
        """Return a value that is equal for disks with the same capacity and content, synced and unsynced."""
        return self.capacity, image(self._root)

    def unsynced(self) -> list[Unsynced]:
        """Return all changes that a power failure may lose, the oldest first."""
        found: dict[Unsynced, None] = {}
        seen: set[int] = set()
        pending: list[tuple[str, Inode]] = [("", self._root)]
        while pending:
            path, inode = pending.pop()
            if id(inode) in seen:
                continue
            seen.add(id(inode))
            found.update(dict.fromkeys(inode.unsynced(path or "/")))
            if isinstance(inode, Directory):
                pending.extend((f"{path}/{name}", child) for name, child in inode.children())
        return sorted(found, key=lambda each: each.stamp)

    def files(self) -> list[tuple[str, int]]:
        """Return the path and the size of every file."""
        found: list[tuple[str, int]] = []
        pending: list[tuple[str, Directory]] = [("", self._root)]
        while pending:
            path, directory = pending.pop()
            for name, inode in sorted(directory.names.items()):
                if isinstance(inode, Directory):
                    pending.append((f"{path}/{name}", inode))
                else:
                    found.append((f"{path}/{name}", len(inode.cached)))
        return sorted(found)

    def used(self) -> int:
        """Return the total size of all files in bytes."""
        used = 0
        pending = [self._root]
        while pending:
            for inode in pending.pop().names.values():
                if isinstance(inode, Directory):
                    pending.append(inode)
                else:
                    used += len(inode.cached)
        return used

    def peek(self, path: str, offset: int, size: int) -> bytes:
        """Read bytes directly. This is not recorded as an operation, and no fault applies to it."""
        return bytes(self._file("read", path).cached[offset : offset + size])

    def corrupt(self, path: str, offset: int, data: bytes) -> None:
        """Overwrite bytes durably, like a failing disk. This is not recorded as an operation."""
        content = self._file("corrupt", path)
        content.own()
        for version in (content.cached, content.durable):
            version[offset : offset + len(data)] = data
        self._changed()

    def truncate(self, path: str, size: int) -> None:
        """Truncate a file durably, like an incomplete copy. This is not recorded as an operation."""
        content = self._file("truncate", path)
        content.own()
        del content.cached[size:]
        del content.durable[size:]
        self._changed()

    def _begin(self, operation: str, path: str) -> None:
        self.operations.append((operation, path))
        if self.before is not None:
            self.before(operation, path)
        if self.dead:
            raise Interrupted(operation, path, "the process is dead")
        left, cause = self._faults.pop(operation, (0, ""))
        if left == 1:
            raise StorageFailed(operation, path, cause)
        if left > 1:
            self._faults[operation] = (left - 1, cause)

    def _changed(self) -> int:
        """Count a change, and return its number."""
        self.changes += 1
        return self.changes

    def _grow(self, operation: str, path: str, size: int) -> None:
        if self.capacity is not None and size > 0 and self.used() + size > self.capacity:
            raise StorageFull(operation, path, "No space left on device")

    # Looking up

    def _directory(self, operation: str, path: str) -> Directory:
        inode: Inode | None = self._root
        for part in _parts(path):
            inode = inode.names.get(part) if isinstance(inode, Directory) else None
        if not isinstance(inode, Directory):
            raise StorageFailed(operation, path, "No such directory")
        return inode

    def _place(self, operation: str, path: str) -> tuple[Directory, str]:
        parent, name = _parent(path)
        return self._directory(operation, parent), name

    def _file(self, operation: str, path: str) -> Content:
        directory, name = self._place(operation, path)
        inode = directory.names.get(name)
        if not isinstance(inode, Content):
            raise StorageFailed(operation, path, "No such file")
        return inode

    # IFileSystem

    def mkdir(self, path: str) -> None:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.mkdir`."""
        self._begin("mkdir", path)
        directory, name = self._place("mkdir", path)
        if isinstance(directory.names.get(name), Content):
            raise StorageFailed("mkdir", path, "it is not a directory")
        if name not in directory.names:
            directory.change({name: Directory()}, self._changed())

    def create(self, path: str) -> IFile:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.create`."""
        self._begin("create", path)
        directory, name = self._place("create", path)
        if name in directory.names:
            raise StorageFailed("create", path, "File exists")
        content = Content()
        directory.change({name: content}, self._changed())
        return _SimulatedFile(self, path, content)

    def open(self, path: str) -> IFile:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.open`."""
        self._begin("open", path)
        return _SimulatedFile(self, path, self._file("open", path))

    def read(self, path: str, offset: int, size: int) -> bytes:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.read`."""
        self._begin("read", path)
        return bytes(self._file("read", path).cached[offset : offset + size])

    def size(self, path: str) -> int:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.size`."""
        return len(self._file("size", path).cached)

    def exists(self, path: str) -> bool:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.exists`."""
        try:
            directory, name = self._place("exists", path)
        except StorageFailed:
            return False
        return not name or name in directory.names

    def list(self, path: str) -> list[str]:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.list`."""
        self._begin("list", path)
        return sorted(self._directory("list", path).names)

    def rename(self, old: str, new: str) -> None:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.rename`."""
        self._begin("rename", old)
        directory, name = self._place("rename", old)
        target, new_name = self._place("rename", new)
        if target is not directory:
            raise StorageFailed("rename", old, "the new name is in another directory")
        if name not in directory.names:
            raise StorageFailed("rename", old, "No such file or directory")
        directory.change({new_name: directory.names[name], name: None}, self._changed())

    def free(self, path: str) -> int:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.free`. Without a capacity it is a very large number."""
        self._directory("free", path)
        return _ENDLESS if self.capacity is None else max(0, self.capacity - self.used())

    def total(self, path: str) -> int:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.total`. Returns :attr:`volume`."""
        self._directory("total", path)
        return self.volume

    def remove(self, path: str) -> None:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.remove`."""
        self._begin("remove", path)
        directory, name = self._place("remove", path)
        inode = directory.names.get(name)
        if inode is None:
            raise StorageFailed("remove", path, "No such file or directory")
        if isinstance(inode, Directory) and inode.names:
            raise StorageFailed("remove", path, "Directory not empty")
        directory.change({name: None}, self._changed())

    def sync_dir(self, path: str) -> None:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.sync_dir`."""
        self._begin("sync_dir", path)
        directory = self._directory("sync_dir", path)
        if directory.changes:
            self._changed()
        directory.sync()

    def lock(self, path: str) -> IFileLock:
        """See :meth:`~zlayer_consensus.storage.IFileSystem.lock`."""
        self._begin("lock", path)
        directory, name = self._place("lock", path)
        if path in self._locks:
            raise StorageLocked(path, "another store in this simulation")
        if name not in directory.names:
            directory.change({name: Content()}, self._changed())
        self._locks.add(path)
        return _SimulatedLock(self._locks, path)
