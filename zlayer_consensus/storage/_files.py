"""The file-system interface that the file backends use, and its implementation for the operating system.

All calls block, so they run on an executor. A failed write or sync is never retried: after a failed sync, the kernel
may mark the lost data's pages clean, and a second sync would then report success.
"""

from __future__ import annotations

import errno
import fcntl
import os
import stat
import time
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import TypeVar

from twisted.logger import Logger
from zope.interface import Attribute, Interface, implementer

from .._util.disks import UNLIMITED_BYTES, free_bytes, total_bytes
from .._util.histogram import Histogram
from .._util.sync import sync_data, sync_file
from ..errors import StorageFailed, StorageFull, StorageLocked

__all__ = ["DiskSpace", "IFile", "IFileLock", "IFileSystem", "RealFileSystem"]

_T = TypeVar("_T")
_FULL = frozenset({errno.ENOSPC, errno.EDQUOT})
_NO_DESCRIPTORS = frozenset({errno.EMFILE, errno.ENFILE})
"""The limit of open files of the process or the system is reached. The disk itself is fine."""
_RETRY_SECONDS = 0.05
_LOG_INTERVAL = 60.0
_UNSUPPORTED = frozenset({errno.EINVAL, errno.ENOSYS, errno.ENOTSUP})
"""Errors of a file system that cannot reserve space."""
_ZEROS = bytes(1 << 20)


@dataclass(frozen=True, slots=True)
class DiskSpace:
    """The disk space of a log store, in bytes.

    :param free: free space.
    :param needed: the free space below which the store is full.
    :param total: size of the file system.
    :param segments: the log in consecutive ranges, oldest first: the first index of each, and the space that it takes.
        With these, a node keeps more log for a replay, or for a large snapshot. Without them, it keeps only
        ``max_in_snapshot_log_to_keep`` entries.
    """

    free: int
    needed: int = 0
    total: int = UNLIMITED_BYTES
    segments: tuple[tuple[int, int], ...] = ()


class IFile(Interface):
    """A file that is open for writing. Only one thread at a time may use it."""

    path: str = Attribute("The path with which the file was opened. A rename does not change it.")

    def write(offset: int, data: bytes) -> None:
        """Write all of ``data`` at ``offset``; the file grows as needed. Durable only after ``sync``.

        :raises StorageFull: if there is no space. Some of the data may have been written.
        :raises StorageFailed: if the disk failed.
        """

    def zero(offset: int, size: int) -> None:
        """Write ``size`` zero bytes at ``offset``, so that later writes there need no new disk space."""

    def resize(size: int) -> None:
        """Change the file's ``size`` in bytes. Growing allocates space at once and zeroes it; shrinking frees it.

        Durable only after ``sync``.

        :raises StorageFull: if there is no space. The size is unchanged.
        """

    def sync() -> None:
        """Make all writes and the file's size durable (fdatasync). Its name becomes durable by ``sync_dir``."""

    def close() -> None:
        """Close the file. Idempotent. Does not sync."""


class IFileLock(Interface):
    """A lock that is held."""

    def release() -> None:
        """Release the lock. Idempotent. The operating system releases it, too, when the process ends."""


class IFileSystem(Interface):
    """The file-system operations that the file backends need. Paths are strings, absolute or relative, with ``/``.

    Every method may raise :class:`~zlayer_consensus.errors.StorageFailed`, which names operation and path. If the
    disk or a quota is full, it is the subclass :class:`~zlayer_consensus.errors.StorageFull`.
    """

    def mkdir(path: str) -> None:
        """Create the directory ``path`` for its owner only, unless it exists. Durable after ``sync_dir`` of the parent.

        :raises StorageFailed: if the path is not a directory, belongs to another user, or is writable by all.
        """

    def create(path: str) -> IFile:
        """Create the file ``path`` for its owner only, and return it, open for writing. It must not exist yet."""

    def open(path: str) -> IFile:
        """Return the existing file ``path``, open for writing. Symbolic links are not followed."""

    def read(path: str, offset: int, size: int) -> bytes:
        """Return ``size`` bytes of the file ``path`` from ``offset``; fewer only at the end of the file."""

    def size(path: str) -> int:
        """Return the size of the file ``path`` in bytes."""

    def exists(path: str) -> bool:
        """Return whether there is a file or a directory at ``path``."""

    def list(path: str) -> list[str]:
        """Return the names in the directory ``path``, sorted.

        :raises StorageFailed: if the path is a file or a symbolic link. A recursive deletion therefore cannot follow a
            link out of the directory.
        """

    def rename(old: str, new: str) -> None:
        """Rename a file or directory from ``old`` to ``new`` within its directory, and replace a file there. Atomic."""

    def remove(path: str) -> None:
        """Delete the file or the empty directory ``path``."""

    def free(path: str) -> int:
        """Return the approximate free space for new files in the directory ``path``, in bytes."""

    def total(path: str) -> int:
        """Return the size of the file system that holds the directory ``path``, in bytes."""

    def sync_dir(path: str) -> None:
        """Make earlier creations, renames and deletions in the directory ``path`` durable."""

    def lock(path: str) -> IFileLock:
        """Lock the file ``path``, which is created if needed, write this process's id into it, and return the lock.

        :raises StorageLocked: if another process, or another caller in this one, holds the lock. The error names the
            holder.
        """


def _translate(operation: str, path: str, error: OSError) -> StorageFailed:
    kind = StorageFull if error.errno in _FULL else StorageFailed
    return kind(operation, path, error.strerror or str(error))


class _translated:
    """Converts an ``OSError`` to a storage error. Writes and syncs avoid it, because it is too slow for them."""

    __slots__ = ("_operation", "_path")

    def __init__(self, operation: str, path: str) -> None:
        self._operation = operation
        self._path = path

    def __enter__(self) -> None:
        pass

    def __exit__(self, _kind: object, error: BaseException | None, _traceback: object) -> None:
        if isinstance(error, OSError):
            raise _translate(self._operation, self._path, error) from error


def _open(path: str, flags: int) -> int:
    # O_NONBLOCK: opening a named pipe would block until its other end is opened. It has no effect on regular files.
    try:
        fd = os.open(path, flags | os.O_NOFOLLOW | os.O_NONBLOCK, 0o600)
    except OSError as error:
        if error.errno == errno.ENXIO:
            raise _not_regular_file() from None
        raise error from None

    mode = os.fstat(fd).st_mode
    # For a directory, the read that follows fails with a clearer error.
    if stat.S_ISREG(mode) or stat.S_ISDIR(mode):
        return fd
    os.close(fd)
    raise _not_regular_file()


def _not_regular_file() -> OSError:
    return OSError(errno.EINVAL, "it is not a regular file")


_allocate: Callable[[int, int, int], None] | None = getattr(os, "posix_fallocate", None)


def _write_all(fd: int, data: bytes, offset: int) -> None:
    # Python retries after EINTR, but does not continue a short write (S-14).
    written = os.pwrite(fd, data, offset)
    if written == len(data):
        return

    rest = memoryview(data)
    while True:
        if written == 0:
            raise OSError(errno.EIO, "a write took no bytes")
        rest = rest[written:]
        offset += written
        if not rest:
            return
        written = os.pwrite(fd, rest, offset)


def _write_zeros(fd: int, offset: int, size: int) -> None:
    end = offset + size
    while offset < end:
        chunk = _ZEROS[: end - offset]
        _write_all(fd, chunk, offset)
        offset += len(chunk)


@implementer(IFile)
class _RealFile:
    def __init__(self, path: str, fd: int, syncs: Histogram) -> None:
        self.path = path
        self._fd = fd
        self._syncs = syncs

    def write(self, offset: int, data: bytes) -> None:
        try:
            _write_all(self._fd, data, offset)
        except OSError as error:
            raise _translate("write", self.path, error) from error

    def zero(self, offset: int, size: int) -> None:
        with _translated("write", self.path):
            _write_zeros(self._fd, offset, size)

    def resize(self, size: int) -> None:
        with _translated("resize", self.path):
            old_size = os.fstat(self._fd).st_size
            if size <= old_size:
                os.ftruncate(self._fd, size)
                return

            try:
                self._extend(old_size, size - old_size)
            except OSError:
                os.ftruncate(self._fd, old_size)
                raise

    def _extend(self, end: int, size: int) -> None:
        """Allocate ``size`` bytes at the file's ``end``. If the system cannot reserve space, write zeros instead."""
        if _allocate is not None:
            try:
                _allocate(self._fd, end, size)
                return
            except OSError as error:
                if error.errno not in _UNSUPPORTED:
                    raise
        _write_zeros(self._fd, end, size)

    def sync(self) -> None:
        started = time.perf_counter()
        try:
            sync_data(self._fd)
        except OSError as error:
            raise _translate("sync", self.path, error) from error
        self._syncs.add(time.perf_counter() - started)

    def close(self) -> None:
        if self._fd < 0:
            return
        fd = self._fd
        self._fd = -1
        with _translated("close", self.path):
            os.close(fd)


@implementer(IFileLock)
class _RealLock:
    def __init__(self, fd: int) -> None:
        self._fd = fd
        self._owner = os.getpid()
        _held_locks.add(self)

    def release(self) -> None:
        if self._fd < 0:
            return
        _held_locks.discard(self)
        fd = self._fd
        self._fd = -1

        try:
            # A forked child shares the lock with its parent. The parent has to unlock it, because closing alone would
            # leave it to the child. The child must only close it, because unlocking would take it from the parent.
            if os.getpid() == self._owner:
                fcntl.flock(fd, fcntl.LOCK_UN)
        finally:
            os.close(fd)


_held_locks: set[_RealLock] = set()


def _close_inherited_locks() -> None:
    """Keep a forked child from holding a lock after its parent was killed."""
    for lock in list(_held_locks):
        lock.release()


os.register_at_fork(after_in_child=_close_inherited_locks)


@implementer(IFileSystem)
class RealFileSystem:
    """The operating system's file system. Files get mode 0600, directories 0700.

    Every method may raise ``StorageFailed``, or its subclass ``StorageFull``.

    :param waits: called when the process has run out of file descriptors. If it returns True, the operation sleeps and
        retries, and calls it again after each failure. If it returns False, the operation fails. The default is to
        fail.
    """

    _log = Logger()

    def __init__(self, waits: Callable[[], bool] = lambda: False) -> None:
        self._waits = waits
        self.syncs = Histogram()
        """How long the syncs of files take."""
        self._next_log_time = 0.0

    def _opened(self, call: Callable[..., _T], path: str, *args: int) -> _T:
        """Make a call that needs a file descriptor, and retry it until there is one."""
        while True:
            try:
                return call(path, *args)
            except OSError as error:
                if error.errno not in _NO_DESCRIPTORS or not self._waits():
                    raise
                self._log_retry(path, error)
            time.sleep(_RETRY_SECONDS)

    def _log_retry(self, path: str, error: OSError) -> None:
        now = time.monotonic()
        if now >= self._next_log_time:
            self._next_log_time = now + _LOG_INTERVAL
            self._log.error(
                "Cannot open {path} ({error}). The node retries, and its storage waits until it succeeds. Too many "
                "files or connections are open, or the limit of open files is too low",
                path=path,
                error=error.strerror,
            )

    def mkdir(self, path: str) -> None:
        """Create the directory ``path`` for its owner only, unless it exists. Durable after the parent is synced."""
        with _translated("mkdir", path):
            try:
                os.mkdir(path, 0o700)
                return
            except FileExistsError:
                found = os.stat(path)
            if not stat.S_ISDIR(found.st_mode):
                raise StorageFailed("mkdir", path, "it is not a directory")
            if found.st_uid != os.geteuid():
                raise StorageFailed("mkdir", path, f"it belongs to user {found.st_uid}, not to {os.geteuid()}")
            if found.st_mode & stat.S_IWOTH:
                raise StorageFailed("mkdir", path, "every user may write to it")

    def create(self, path: str) -> IFile:
        """Create the file ``path`` for its owner only, and return it, open for writing. It must not exist yet."""
        with _translated("create", path):
            return _RealFile(path, self._opened(_open, path, os.O_WRONLY | os.O_CREAT | os.O_EXCL), self.syncs)

    def open(self, path: str) -> IFile:
        """Return the existing file ``path``, open for writing. Symbolic links are not followed."""
        with _translated("open", path):
            return _RealFile(path, self._opened(_open, path, os.O_WRONLY), self.syncs)

    def read(self, path: str, offset: int, size: int) -> bytes:
        """Return ``size`` bytes of the file ``path`` from ``offset``; fewer only at the end of the file."""
        with _translated("read", path):
            fd = self._opened(_open, path, os.O_RDONLY)
            try:
                data = os.pread(fd, size, offset)
                if len(data) == size or not data:
                    return data

                # A short read does not always mean that the file ends there. Only an empty one does.
                chunks = [data]
                bytes_read = len(data)
                while bytes_read < size:
                    data = os.pread(fd, size - bytes_read, offset + bytes_read)
                    if not data:
                        break
                    chunks.append(data)
                    bytes_read += len(data)
                return b"".join(chunks)
            finally:
                os.close(fd)

    def size(self, path: str) -> int:
        """Return the size of the file ``path`` in bytes."""
        with _translated("size", path):
            return os.stat(path, follow_symlinks=False).st_size

    def exists(self, path: str) -> bool:
        """Return whether there is a file or a directory at ``path``."""
        with _translated("exists", path):
            try:
                os.stat(path, follow_symlinks=False)
            except (FileNotFoundError, NotADirectoryError):
                return False
            return True

    def list(self, path: str) -> list[str]:
        """Return the names in the directory ``path``, sorted."""
        with _translated("list", path):
            if os.path.islink(path):
                raise StorageFailed("list", path, "it is a symbolic link; for another disk, use a mount point")
            return sorted(self._opened(os.listdir, path))

    def rename(self, old: str, new: str) -> None:
        """Rename a file or directory from ``old`` to ``new`` within its directory, and replace a file there. Atomic."""
        with _translated("rename", old):
            os.replace(old, new)

    def free(self, path: str) -> int:
        """Return the approximate free space for new files in the directory ``path``, in bytes."""
        with _translated("free", path):
            return free_bytes(path)

    def total(self, path: str) -> int:
        """Return the size of the file system that holds the directory ``path``, in bytes."""
        with _translated("total", path):
            return total_bytes(path)

    def remove(self, path: str) -> None:
        """Delete the file or the empty directory ``path``."""
        with _translated("remove", path):
            if stat.S_ISDIR(os.stat(path, follow_symlinks=False).st_mode):
                os.rmdir(path)
            else:
                os.unlink(path)

    def sync_dir(self, path: str) -> None:
        """Make earlier creations, renames and deletions in the directory ``path`` durable."""
        with _translated("sync", path):
            try:
                fd = self._opened(os.open, path, os.O_RDONLY | os.O_DIRECTORY)
            except PermissionError:
                # The parent of a data directory may have mode 711. Then this process has changed nothing in it.
                if os.access(path, os.W_OK, effective_ids=True):
                    raise
                return
            try:
                sync_file(fd)
            finally:
                os.close(fd)

    def lock(self, path: str) -> IFileLock:
        """Lock the file ``path``, which is created if needed, write this process's id into it, and return the lock.

        :raises StorageLocked: if another process, or another caller in this one, holds it.
        """
        with _translated("lock", path):
            fd = self._opened(_open, path, os.O_RDWR | os.O_CREAT)
            try:
                fcntl.flock(fd, fcntl.LOCK_EX | fcntl.LOCK_NB)
            except BlockingIOError:
                holder = os.pread(fd, 32, 0).decode("ascii", "replace").strip()
                os.close(fd)
                raise StorageLocked(path, f"process {holder}" if holder else "another process") from None
            except OSError:
                os.close(fd)
                raise

            os.ftruncate(fd, 0)
            _write_all(fd, f"{os.getpid()}\n".encode("ascii"), 0)
            return _RealLock(fd)


def directory_on(file_system: IFileSystem, directory: str | os.PathLike[str]) -> str:
    """Return the path of a store's directory, without a trailing slash.

    On the real file system the path is made absolute, since the program may call ``os.chdir`` later.
    """
    if isinstance(file_system, RealFileSystem):
        directory = Path(directory).absolute()
    return os.fspath(directory).rstrip("/") or "/"
