"""The format of value files, and all blocking operations on them.

A file begins with its magic number, followed by records up to its end. A record consists of a CRC-32 over the rest of
it (u32), length of the key (u32), length of the value (u32), the revision that set the value (u64), all little-endian,
the key, and the value. A revision changes each key at most once, so key and revision identify a value. A value in the
wrong place is therefore detected.
"""

from __future__ import annotations

import hashlib
import posixpath
import re
import struct
import zlib
from collections import deque
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple

from ...errors import ConfigError, StorageCorrupt, StorageError, StorageFailed, StorageFull
from ...storage import IFile, IFileSystem, StateFile

MAGIC: Final = b"zvalues\x01"
_HEADER: Final = struct.Struct("<IIIQ")
_CHECKED: Final = struct.Struct("<IIQ")
_NAME: Final = re.compile(r"[0-9]+\.values")
_WRITE_BYTES: Final = 1 << 20
"""Size from which buffered records are written, so that many small records share a write."""


def record_bytes(key: bytes, value_size: int) -> int:
    """Return the size of a value's record in its file."""
    return _HEADER.size + len(key) + value_size


def path_of(directory: str, number: int) -> str:
    """Return the path of a value file."""
    return posixpath.join(directory, f"{number}.values")


def _checksum(checked: bytes, key: bytes, value: bytes) -> int:
    return zlib.crc32(value, zlib.crc32(key, zlib.crc32(checked)))


class Append(NamedTuple):
    """Append a value to a file.

    :param number, path: the file.
    :param offset: where the record begins; this must be the end of the file so far.
    :param locator: identifies the value while it waits to be written.
    """

    number: int
    path: str
    offset: int
    key: bytes
    revision: int
    value: bytes
    locator: bytes


class Seal(NamedTuple):
    """Sync and close a complete file."""

    number: int


class Remove(NamedTuple):
    """Delete a file that is no longer in use."""

    number: int
    path: str


Job = Append | Seal | Remove


class Done(NamedTuple):
    """The result of a batch of jobs.

    :param sealed: the sealed files, in order.
    :param left: the errors of files that could not be deleted.
    :param full: the error if the disk is full and some jobs have to wait; None if all jobs are done.
    """

    sealed: list[StateFile]
    left: list[StorageError]
    full: StorageFull | None


class FileWriter:
    """Appends to files, seals and deletes them. A file stays open until it is sealed or deleted."""

    def __init__(self, files: IFileSystem) -> None:
        self._files = files
        self._open: dict[int, _Open] = {}
        self._todo: deque[Job] = deque()

    def run(self, jobs: Iterable[Job]) -> Done:
        """Run the jobs that an earlier call could not finish because the disk was full, and then the given ones.

        :raises StorageFailed: if the disk fails.
        """
        self._todo.extend(jobs)
        done = Done([], [], None)
        try:
            while self._todo:
                self._do(self._todo[0], done)
            for each in self._open.values():
                each.flush()
        except StorageFull as error:
            # Nothing was synced yet, so a partial write can be repeated at the same offset (S-10).
            return done._replace(full=error)
        return done

    def _do(self, job: Job, done: Done) -> None:
        """Run one job. If the disk is full, the job stays first in the queue, or its data in the file's buffer."""
        if isinstance(job, Append):
            file = self._append(job)
            self._todo.popleft()
            file.flush(_WRITE_BYTES)
            return
        if isinstance(job, Seal):
            done.sealed.append(self._open[job.number].seal())
            del self._open[job.number]
        else:
            try:
                self._remove(job)
            except StorageError as error:
                done.left.append(error)
        self._todo.popleft()

    def _append(self, job: Append) -> _Open:
        found = self._open.get(job.number)
        if found is None:
            found = self._open[job.number] = _Open(self._files.create(job.path))
        assert found.end == job.offset, f"{job.path} ends at {found.end}, not at {job.offset}"
        checked = _CHECKED.pack(len(job.key), len(job.value), job.revision)
        crc = _checksum(checked, job.key, job.value)
        found.add(_HEADER.pack(crc, len(job.key), len(job.value), job.revision), job.key, job.value)
        return found

    def _remove(self, job: Remove) -> None:
        found = self._open.pop(job.number, None)
        if found is not None:
            found.file.close()
        self._files.remove(job.path)

    def close(self) -> None:
        """Close all open files without writing their buffers."""
        for each in self._open.values():
            each.file.close()
        self._open.clear()


class _Open:
    """An open file with its write buffer."""

    def __init__(self, file: IFile) -> None:
        self.file = file
        self.end = 0
        self._written = 0
        self._chunks: list[bytes] = []
        self._sha = hashlib.sha256()
        self.add(MAGIC)

    def add(self, *chunks: bytes) -> None:
        self._chunks += chunks
        self.end += sum(map(len, chunks))

    def flush(self, least: int = 1) -> None:
        """Write the buffer if it has at least ``least`` bytes. If the disk is full, the buffer is kept."""
        if self.end - self._written >= least:
            data = b"".join(self._chunks)
            self.file.write(self._written, data)
            self._sha.update(data)
            self._written += len(data)
            self._chunks.clear()

    def seal(self) -> StateFile:
        self.flush()
        try:
            self.file.sync()
        except StorageFull as error:
            # Not reported as a full disk: after a failed sync, the contents of the file are unknown (S-12).
            raise StorageFailed(error.operation, error.path, error.cause) from error
        self.file.close()
        return StateFile(self.file.path, self._written, self._sha.digest())


class ValueLocation(NamedTuple):
    """The location of a value, with its key and revision.

    :param offset: where the record begins.
    :param size: the size of the value.
    :param keep: how many bytes of the value to return, from its beginning.
    """

    path: str
    offset: int
    key: bytes
    revision: int
    size: int
    keep: int


def read_value(files: IFileSystem, location: ValueLocation) -> bytes:
    """Read a value and verify it.

    :raises StorageCorrupt: if the value is missing or damaged.
    :raises StorageFailed: if the disk fails.
    """
    path, offset, key = location.path, location.offset, location.key
    which = f"value of {key!r} at revision {location.revision}"
    length = record_bytes(key, location.size)
    data = files.read(path, offset, length)
    if len(data) < length:
        raise StorageCorrupt(path, offset, f"the {which} is cut off after {len(data)} of {length} bytes")
    crc, key_size, size, revision = _HEADER.unpack_from(data)
    value = data[_HEADER.size + len(key) :]
    if (key_size, size, revision) != (len(key), location.size, location.revision) or not data.startswith(
        key, _HEADER.size
    ):
        raise StorageCorrupt(path, offset, f"another record is in the place of the {which}")
    if _checksum(data[4 : _HEADER.size], key, value) != crc:
        raise StorageCorrupt(path, offset, f"the checksum of the {which} does not match")
    return value[: location.keep]


class Scanned(NamedTuple):
    """A value that was found in a file."""

    offset: int
    key: bytes
    revision: int
    value: bytes


def scan(files: IFileSystem, path: str, offset: int, end: int, limit: int) -> tuple[list[Scanned], int]:
    """Read at least one record from ``offset`` on; return the records, and the offset of the next one.

    :param end: the size of the file.
    :param limit: maximum number of bytes to read. A first record that is larger is still returned.
    :raises StorageCorrupt: if a record is damaged.
    """
    data = files.read(path, offset, min(limit, end - offset))
    found: list[Scanned] = []
    at = 0
    while offset + at < end:
        length = _length(path, data, at, offset, end)
        if len(data) - at < length:
            if found:
                break
            data = files.read(path, offset, length)
            if len(data) < length:
                raise StorageCorrupt(path, offset, f"the file is shorter than its {end} bytes")
            continue
        crc, key_size, _, revision = _HEADER.unpack_from(data, at)
        key_at = at + _HEADER.size
        key, value = data[key_at : key_at + key_size], data[key_at + key_size : at + length]
        if _checksum(data[at + 4 : key_at], key, value) != crc:
            raise StorageCorrupt(path, offset + at, "the checksum of a value does not match")
        found.append(Scanned(offset + at, key, revision, value))
        at += length
    return found, offset + at


def _length(path: str, data: bytes, at: int, offset: int, end: int) -> int:
    """Return the size of the record at a position, or that of its header if ``data`` ends within the header."""
    length = _HEADER.size
    if len(data) - at >= length:
        _, key_size, size, _ = _HEADER.unpack_from(data, at)
        length += key_size + size
    if offset + at + length > end:
        raise StorageCorrupt(path, offset + at, "a value extends past the end of the file")
    return length


def create_directory(files: IFileSystem, directory: str) -> None:
    """Create the directory if needed, and delete the value files of an earlier process.

    :raises ConfigError: if the directory has other files.
    """
    files.mkdir(directory)
    names = files.list(directory)
    for name in names:
        if not _NAME.fullmatch(name) and not name.endswith(".tmp"):
            raise ConfigError("directory", directory, f"must contain only value files; move {name!r} elsewhere")
    for name in names:
        files.remove(posixpath.join(directory, name))


def link_files(files: IFileSystem, links: Sequence[tuple[str, str]]) -> None:
    """Create hard links, given as pairs of the existing and the new path."""
    for old, new in links:
        files.link(old, new)
