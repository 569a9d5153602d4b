"""The value files of one store, with the live data in each and the readers that hold it.

In such a store, a record has a locator in place of the value: file, offset and size. A value is live as long as the map
or the history has its record. A file is deleted when it has no live values, no read of it is running, and no snapshot
in progress refers to it.
"""

from __future__ import annotations

import struct
from collections.abc import Callable, Iterable, Sequence
from typing import Any, Final

from twisted.internet.defer import Deferred, succeed
from twisted.python.failure import Failure

from ...storage import StateFile
from .._model import RECORD_HEAD
from ._files import MAGIC, Append, ValueLocation, record_bytes
from ._storage import ValueStorage

_LOCATOR: Final = struct.Struct("<III")  # number of the file, offset of the record in it, size of the value
_NUMBER: Final = struct.Struct("<I")
_SIZE: Final = struct.Struct("<I")
_SIZE_AT: Final = RECORD_HEAD.size + 8
_RECORD: Final = RECORD_HEAD.size + _LOCATOR.size
_REVISION: Final = struct.Struct("<8xQ")
_NOWHERE: Final = (1 << 32) - 1
"""The file number in the locators of a dry run (see ``ValueLog.trial``), whose values are not stored."""


def revision_of(record: bytes) -> int:
    """Return the mod_revision of a record."""
    revision: int = _REVISION.unpack_from(record)[0]
    return revision


class ValueFile:
    """The state of a value file."""

    __slots__ = ("count", "live", "number", "path", "pins", "removed", "sealed", "size", "waiting")

    def __init__(self, number: int, path: str, size: int) -> None:
        self.number = number
        self.path = path
        self.size = size
        """Size in bytes, including data that waits to be written."""
        self.count = 0
        """Number of live values."""
        self.live = 0
        """Size of their records in bytes."""
        self.pins = 0
        """Number of reads and snapshots that hold the file."""
        self.sealed: StateFile | None = None
        """The file as part of a snapshot, once it is complete and synced."""
        self.waiting: list[Callable[[Failure | None], object]] = []
        """Called with None when the file is sealed, or with the failure."""
        self.removed = False


class ValueLog:
    """Stores the values of one store in files. It provides :class:`~zlayer_consensus.kv._records.Values`.

    :param file_bytes: maximum size of a file. A single larger value gets a file of its own.
    """

    def __init__(self, storage: ValueStorage, file_bytes: int) -> None:
        self.storage = storage
        self.file_bytes = file_bytes
        self.trial = False
        """If true, values are not stored. All changes made in this mode must be rolled back."""
        self.files: dict[int, ValueFile] = {}
        self.on_garbage: Callable[[], object] = lambda: None
        """Called when a value in a complete file becomes garbage, and when a file is sealed."""
        self._active: ValueFile | None = None

    # Values

    def keep(self, key: bytes, head: bytes, value: bytes) -> bytes:
        """Queue a value to be written, and return its record."""
        if self.trial:
            return head + _LOCATOR.pack(_NOWHERE, 0, len(value))
        size = record_bytes(key, len(value))
        file = self._active
        if file is None or (file.size + size > self.file_bytes and file.size > len(MAGIC)):
            file = self._roll()
        offset = file.size
        file.size += size
        file.count += 1
        file.live += size
        locator = _LOCATOR.pack(file.number, offset, len(value))
        revision = revision_of(head)
        self.storage.writes.append(Append(file.number, file.path, offset, key, revision, value, locator))
        return head + locator

    @staticmethod
    def size(record: bytes) -> int:
        """Return the size of a record including its value."""
        size: int = _SIZE.unpack_from(record, _SIZE_AT)[0]
        return RECORD_HEAD.size + size

    def drop(self, key: bytes, record: bytes) -> None:
        """Mark a value as garbage."""
        number, _, size = _LOCATOR.unpack_from(record, RECORD_HEAD.size)
        if number == _NOWHERE:
            return
        file = self.files[number]
        file.count -= 1
        file.live -= record_bytes(key, size)
        if file is not self._active:
            self._maybe_remove(file)
            self.on_garbage()

    def take(self, key: bytes, record: bytes, files: Sequence[ValueFile]) -> bytes:
        """Convert a record of a snapshot, in which the file number is an index into the snapshot's files.

        :param files: the snapshot's files, as linked by :meth:`adopt`.
        :raises ValueError: if the record is damaged, or refers to a location outside these files.
        """
        if len(record) != _RECORD:
            raise ValueError(f"the record of the key {key!r} in the snapshot is damaged")
        slot, offset, size = _LOCATOR.unpack_from(record, RECORD_HEAD.size)
        length = record_bytes(key, size)
        if slot >= len(files) or offset < len(MAGIC) or offset + length > files[slot].size:
            raise ValueError(f"the value of the key {key!r} is not in the files of the snapshot")
        file = files[slot]
        file.count += 1
        file.live += length
        return record[: RECORD_HEAD.size] + _LOCATOR.pack(file.number, offset, size)

    @staticmethod
    def is_kept(record: bytes) -> bool:
        """Return whether a record's value is stored. The values of a dry run are not."""
        number: int = _NUMBER.unpack_from(record, RECORD_HEAD.size)[0]
        return number != _NOWHERE

    def find(self, records: Iterable[bytes], file: ValueFile, offset: int) -> bytes | None:
        """Return the record whose value is at the given location, or None."""
        location = _LOCATOR.pack(file.number, offset, 0)[:8]
        for record in records:
            if record[RECORD_HEAD.size : _SIZE_AT] == location:
                return record
        return None

    # Reading

    def waiting(self, record: bytes) -> bytes | None:
        """Return a value that still waits to be written; None if it is on disk."""
        return self.storage.writes.waiting.get(record[RECORD_HEAD.size :])

    def location(self, key: bytes, record: bytes, keep: int | None = None) -> ValueLocation:
        """Return the location of a value.

        :param keep: how many bytes of the value to read, from its beginning; None for all.
        """
        number, offset, size = _LOCATOR.unpack_from(record, RECORD_HEAD.size)
        wanted = size if keep is None else min(keep, size)
        return ValueLocation(self.files[number].path, offset, key, revision_of(record), size, wanted)

    def load(self, pairs: Sequence[tuple[bytes, bytes]], keep: Sequence[int] = ()) -> Deferred[list[bytes]]:
        """Return the values of the given keys and records. Their files are held until the read is done.

        :param keep: for each value, how many bytes to read, from its beginning; empty for whole values.
        """
        found: list[bytes | None] = [self.waiting(record) for _, record in pairs]
        missing = [at for at, value in enumerate(found) if value is None]
        if not missing:
            return succeed(found)  # type: ignore[arg-type]
        files = [self.files[_LOCATOR.unpack_from(pairs[at][1], RECORD_HEAD.size)[0]] for at in missing]
        for file in files:
            file.pins += 1

        def read(result: Any) -> Any:
            for file in files:
                self.unpin(file)
            if isinstance(result, Failure):
                return result
            for at, value in zip(missing, result, strict=True):
                found[at] = value
            return found

        reading = self.storage.read([self.location(*pairs[at], keep[at] if keep else None) for at in missing])
        # A separate Deferred for the caller, because cancelling it must not end a read that has started.
        outcome: Deferred[list[bytes]] = Deferred(lambda _: self.storage.withdraw(reading))
        _ = reading.addBoth(read).addBoth(lambda result: None if outcome.called else outcome.callback(result))
        return outcome

    # Files

    async def adopt(self, files: Sequence[StateFile]) -> list[ValueFile]:
        """Link the files of a snapshot into the store's directory, and return them."""
        adopted = []
        for each in files:
            number, path = self.storage.new_path()
            file = self.files[number] = ValueFile(number, path, each.size)
            file.sealed = StateFile(path, each.size, each.digest)
            adopted.append(file)
        if adopted:
            await self.storage.link(files, [file.path for file in adopted])
        return adopted

    def _roll(self) -> ValueFile:
        """Complete the current file, and start the next one."""
        self.complete()
        number, path = self.storage.new_path()
        file = self._active = self.files[number] = ValueFile(number, path, len(MAGIC))
        return file

    def complete(self) -> None:
        """Close the current file for appending, and have it sealed."""
        file, self._active = self._active, None
        if file is not None:
            _ = self.storage.writes.seal(file.number).addBoth(self._sealed, file)
            self._maybe_remove(file)

    def _sealed(self, sealed: StateFile | Failure, file: ValueFile) -> None:
        failure = sealed if isinstance(sealed, Failure) else None
        if not isinstance(sealed, Failure):
            file.sealed = sealed
        waiting, file.waiting = file.waiting, []
        for callback in waiting:
            callback(failure)
        self.on_garbage()

    def unpin(self, file: ValueFile) -> None:
        """Release a file after a read or a snapshot."""
        file.pins -= 1
        self._maybe_remove(file)

    def _maybe_remove(self, file: ValueFile) -> None:
        if not (file.count or file.pins or file.removed or file is self._active):
            file.removed = True
            del self.files[file.number]
            self.storage.writes.remove(file.number, file.path)

    def clear(self) -> None:
        """Release all values. The store that they belong to must not be used afterwards."""
        self._active = None
        for file in list(self.files.values()):
            file.count = file.live = 0
            self._maybe_remove(file)

    def sweep(self, files: Iterable[ValueFile]) -> None:
        """Delete the given files that are no longer in use."""
        for file in files:
            self._maybe_remove(file)

    def pin_for_snapshot(self) -> PinnedFiles:
        """Complete the current file, and hold all files with live values for a snapshot."""
        if self._active is not None and self._active.count:
            self.complete()
        return PinnedFiles(self, [file for file in self.files.values() if file.count])


class PinnedFiles:
    """The value files of a snapshot, held until :meth:`release`."""

    def __init__(self, log: ValueLog, files: list[ValueFile]) -> None:
        self.count = len(files)
        self._log = log
        self._files = files
        self._slots = {file.number: slot for slot, file in enumerate(files)}
        for file in files:
            file.pins += 1

    def written(self, record: bytes) -> bytes:
        """Return a record as it is written to the snapshot: its file number becomes an index into these files."""
        number, offset, size = _LOCATOR.unpack_from(record, RECORD_HEAD.size)
        return record[: RECORD_HEAD.size] + _LOCATOR.pack(self._slots[number], offset, size)

    def sealed(self) -> Deferred[Sequence[StateFile]]:
        """Return the files as soon as all are complete and synced."""
        done: Deferred[Sequence[StateFile]] = Deferred()
        files = self._files
        missing = [file for file in files if file.sealed is None]

        def on_sealed(failure: Failure | None) -> None:
            nonlocal missing
            missing = [file for file in missing if file.sealed is None]
            if failure is not None and not done.called:
                done.errback(failure)
            elif not missing and not done.called:
                done.callback([file.sealed for file in files if file.sealed is not None])

        for file in missing:
            file.waiting.append(on_sealed)
        on_sealed(None)
        return done

    def release(self) -> None:
        """Release the files. Idempotent."""
        files, self._files = self._files, []
        for file in files:
            self._log.unpin(file)
