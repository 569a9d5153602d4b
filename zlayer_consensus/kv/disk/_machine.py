"""The state machine of the key-value store with values on disk."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Iterator, Sequence
from contextlib import suppress
from itertools import starmap
from typing import Any, Final

from twisted.internet.defer import Deferred, DeferredList, fail, succeed
from zope.interface import implementer

from ...errors import ConfigError, ConsensusError, DomainError
from ...storage import (
    ApplyContext,
    IExecutor,
    IFileSystem,
    IStateDigest,
    IStateMachineFiles,
    RealFileSystem,
    StateFile,
    ThreadExecutor,
)
from .._commands import VERSION, AsClient, UnknownCommand, decode
from .._machine import Condition, KeyValueMachineBase, Page, compared_bytes, holds
from .._model import RECORD_HEAD, Command, Compare, Comparison, Delete, KeyValue, Put, Range, Target, parts_of
from .._records import Pair, check_record, value_is
from .._snapshot import INLINE, Snapshot, SnapshotLoader
from .._store import HISTORY_BYTES, HISTORY_CHANGES, Store
from ._compaction import Compactor
from ._log import PinnedFiles, ValueFile, ValueLog
from ._storage import ValueStorage

FILE_BYTES = 16 << 20
BUFFER_BYTES = 16 << 20
COMPACTION_BYTES = 8 << 20

_BY_HASH: Final = frozenset((Comparison.EQUAL, Comparison.NOT_EQUAL))
"""Value comparisons that need no read, because the digest share in the record is a hash of the value."""
_DRY_RUN: Final = ApplyContext(0, 0, 0, VERSION)
"""The context of a dry run. Commands that read values do not use its index or time. With the newest version, the run
finds every value that an earlier version would read."""


@implementer(IStateMachineFiles, IStateDigest)
class FileKeyValueMachine(KeyValueMachineBase):
    """A replicated, ordered, versioned map of bytes to bytes, with its keys in memory and its values in files.

    It behaves like :class:`KeyValueMachine`: the same commands give the same results, revisions and digest. But
    :meth:`get` and :meth:`range`, the reads that bypass the log, return a Deferred. They show the state as of the call.
    ``read_state`` does not accept a Deferred as the result of its callable, so return it in a tuple or list there.

    Each key needs a few hundred bytes of memory besides its own length. Values that wait to be written are also in
    memory, up to ``buffer_bytes``. When this buffer is full, as it will be while the disk is full, no command is
    applied until there is room. Each value is verified when it is read. If a value is damaged, or the disk fails, the
    machine fails and its node stops.

    :param directory: the directory for the value files; other files in it are refused. Its parent must exist. It must
        be in the same file system as the snapshots, and this file system must support hard links.
    :param reactor: provides two threads and the clock, unless both executors and the clock are given.
    :param executor: runs the writes, and the reads of compaction, strictly in order. The caller has to stop it.
    :param read_executor: runs the reads that a caller waits for. The caller has to stop it.
    :param clock: paces compaction and the retries on a full disk; provides ``IReactorTime``.
    :param file_system: the file system to use; by default, the real one.
    :param history_changes: number of changes to keep in the history, for watches and for reads at a past revision.
    :param history_bytes: maximum size of the history, counted as if the values were in memory.
    :param file_bytes: maximum size of a value file. A single larger value gets a file of its own.
    :param buffer_bytes: maximum size of the values that wait to be written. One command may exceed it.
    :param compaction_bytes: the read rate of compaction in bytes per second. It is raised if there is much garbage.
    :raises ConfigError: if a setting is invalid.
    """

    def __init__(
        self,
        directory: str | os.PathLike[str],
        *,
        reactor: Any = None,
        executor: IExecutor | None = None,
        read_executor: IExecutor | None = None,
        clock: Any = None,
        file_system: IFileSystem | None = None,
        history_changes: int = HISTORY_CHANGES,
        history_bytes: int = HISTORY_BYTES,
        file_bytes: int = FILE_BYTES,
        buffer_bytes: int = BUFFER_BYTES,
        compaction_bytes: int = COMPACTION_BYTES,
    ) -> None:
        for name, value, most in (
            ("file_bytes", file_bytes, 32 << 20),
            ("buffer_bytes", buffer_bytes, 1 << 40),
            ("compaction_bytes", compaction_bytes, 1 << 40),
        ):
            if not 1 <= value <= most:
                raise ConfigError(name, value, f"must be between 1 and {most}")
        if reactor is None and (executor is None or read_executor is None or clock is None):
            raise ConfigError("reactor", None, "is needed unless both executors and the clock are given")
        self._own: list[IExecutor] = []
        self.directory = os.fspath(directory).rstrip("/") or "/"
        files = RealFileSystem(lambda: not self._closed)
        self.syncs = files.syncs
        """How long the syncs of the real file system take."""
        self._clock = reactor if clock is None else clock
        self._storage = ValueStorage(
            file_system or files,
            self.directory,
            executor or self._thread(reactor, "values"),
            read_executor or self._thread(reactor, "value reads"),
            self._clock,
        )
        self._history = (history_changes, history_bytes)
        self._file_bytes = file_bytes
        self._buffer_bytes = buffer_bytes
        self._compaction_bytes = compaction_bytes
        self._log = ValueLog(self._storage, file_bytes)
        super().__init__(Store(*self._history, self._log))
        self._compactor = self._new_compactor()
        _ = self._storage.failed().addCallback(lambda _: self._compactor.stop())
        self._pinned: PinnedFiles | None = None
        self._decoded: tuple[bytes, Command | AsClient] | None = None
        self._fetched: dict[bytes, bytes] = {}
        """The values that :meth:`prepare` has fetched, by record."""
        self._prefixes: dict[bytes, bytes] = {}
        """The prefixes of values that the command compares, by record."""
        self._missing: dict[Pair, None] | None = None
        """During a dry run: the keys and records whose values have to be read from disk."""
        self._compared: dict[Pair, int] = {}
        """During a dry run: those whose values are compared, each with the number of bytes that is needed."""
        self._closed = False

    def _thread(self, reactor: Any, name: str) -> IExecutor:
        executor = ThreadExecutor(reactor, name)
        self._own.append(executor)
        return executor

    def _new_compactor(self) -> Compactor:
        return Compactor(self._store, self._log, self._clock, self._compaction_bytes, self._buffer_bytes)

    # --- reading

    def get(self, key: bytes, revision: int = 0) -> Deferred[KeyValue | None]:
        """Return a key with its value, as of this call or of a past revision; None if it does not exist.

        :raises DomainError: synchronously, with the reason ``compacted`` or ``future_revision``.
        :raises StorageCorrupt: through the Deferred, if the value is damaged. The machine then fails.
        :raises StorageFailed: through the Deferred, if the disk fails. The machine then fails.
        """
        record = self._store.get(key, revision)
        pairs = [] if record is None else [(key, record)]
        return self.load(pairs).addCallback(lambda loaded: KeyValue.of(*loaded[0]) if loaded else None)

    def range(
        self, start: bytes = b"", end: bytes | None = None, *, limit: int = 0, revision: int = 0
    ) -> Deferred[Page]:
        """Return one page of the keys in [start, end), in order, as of this call or of a past revision.

        :param end: None means no upper bound.
        :raises DomainError: synchronously, with the reason ``compacted`` or ``future_revision``.
        :raises StorageCorrupt: through the Deferred, if a value is damaged. The machine then fails.
        :raises StorageFailed: through the Deferred, if the disk fails. The machine then fails.
        """
        pairs, next_key = self._store.page(start, end, limit, revision)
        shown = revision or self._store.revision
        return self.load(pairs).addCallback(lambda loaded: Page(shown, tuple(starmap(KeyValue.of, loaded)), next_key))

    def load(self, pairs: Sequence[Pair]) -> Deferred[list[Pair]]:
        """See :meth:`KeyValueMachineBase.load`. It fails as :meth:`get` does."""

        def join(values: list[bytes]) -> list[Pair]:
            return [
                (key, record[: RECORD_HEAD.size] + value) for (key, record), value in zip(pairs, values, strict=True)
            ]

        return self._log.load(pairs).addCallback(join)

    # --- before a command

    def prepare(self, command: bytes) -> Deferred[None] | None:
        """See :meth:`IStateMachineFiles.prepare`. Waits for buffer space, then fetches the values the command reads."""
        room = self._room()
        if room is not None:
            return room
        try:
            decoded = decode(command)
        except (DomainError, UnknownCommand):
            return None
        self._decoded = command, decoded
        inner = decoded.command if isinstance(decoded, AsClient) else decoded
        if not any(map(_reads_values, parts_of(inner))):
            return None
        missing, compared = self._dry_run(decoded)
        if compared:  # the branch, and so what else is missing, is known only once these are there
            return self._fetch(list(compared), self._prefixes, list(compared.values()))
        return self._fetch(list(missing), self._fetched) if missing else None

    def _fetch(self, pairs: list[Pair], into: dict[bytes, bytes], keep: Sequence[int] = ()) -> Deferred[None]:
        def fetched(values: list[bytes]) -> None:
            into.update(zip((record for _, record in pairs), values, strict=True))

        return self._log.load(pairs, keep).addCallback(fetched)

    def _room(self) -> Deferred[None] | None:
        """Return None if there is buffer space, else a Deferred. Call this again when it has fired."""
        problem = self._storage.problem
        if problem is not None:
            return fail(problem)
        return self._storage.writes.below(self._buffer_bytes)

    def _dry_run(self, command: Command | AsClient) -> tuple[dict[Pair, None], dict[Pair, int]]:
        """Run a command without its values, and roll it back; return the values that it would read and compare."""
        missing: dict[Pair, None] = {}
        self._missing, self._compared = missing, {}
        self._log.trial = True
        counts = self.puts, self.deletes, self.ranges, self.txns
        try:
            with suppress(DomainError):
                self._execute(command, _DRY_RUN)
        finally:
            self._store.rollback()
            self.puts, self.deletes, self.ranges, self.txns = counts
            self._log.trial = False
            self._missing = None
        return missing, self._compared

    def _in_memory(self, record: bytes) -> bytes | None:
        """Return a value if it is in memory, else None."""
        value = self._log.waiting(record)
        return self._fetched.get(record) if value is None else value

    def _prefix(self, compare: Compare, record: bytes) -> bytes | None:
        """Return a value, or as much of it as a comparison needs, if that is in memory."""
        value = self._in_memory(record)
        if value is not None:
            return value
        prefix = self._prefixes.get(record)
        needed = min(compared_bytes(compare), self._log.size(record) - RECORD_HEAD.size)
        return prefix if prefix is not None and len(prefix) >= needed else None

    def _needs_disk(self, condition: Condition) -> bool:
        compare, _, record = condition
        return record is not None and _reads_values(compare) and self._prefix(compare, record) is None

    # --- KeyValueMachineBase

    def _decode(self, command: bytes) -> Command | AsClient:
        decoded, self._decoded = self._decoded, None
        return decoded[1] if decoded is not None and decoded[0] == command else decode(command)

    def _applied(self) -> None:
        self._fetched.clear()
        self._prefixes.clear()

    def _all_hold(self, conditions: list[Condition]) -> bool:
        # Comparisons without disk reads come first: if one is false, the values of the others are not needed.
        return super()._all_hold(sorted(conditions, key=self._needs_disk))

    def _whole(self, key: bytes, record: bytes) -> bytes:
        value = self._in_memory(record)
        if value is None:
            if self._missing is not None:
                if self._log.is_kept(record):  # values that the command itself puts will be in memory
                    self._missing[key, record] = None
                return record
            # The command was applied without a call of prepare.
            value = self._storage.read_now(self._log.location(key, record))
        return record[: RECORD_HEAD.size] + value

    def _value_holds(self, compare: Compare, key: bytes, record: bytes) -> bool:
        operand = compare.operand
        assert isinstance(operand, bytes)
        if compare.comparison in _BY_HASH:
            equal = self._log.size(record) == RECORD_HEAD.size + len(operand) and value_is(key, record, operand)
            return equal is (compare.comparison is Comparison.EQUAL)
        value = self._prefix(compare, record)
        if value is None:
            if self._missing is not None:
                self._compared[key, record] = max(self._compared.get((key, record), 0), compared_bytes(compare))
                return True  # so that the other comparisons name their values, too
            value = self._storage.read_now(self._log.location(key, record))
        return holds(compare.comparison, value, operand)

    # --- IStateMachineFiles

    def open(self) -> Deferred[None]:
        """See :meth:`IStateMachineFiles.open`."""
        return self._storage.open()

    @property
    def full(self) -> bool:
        """See :attr:`IStateMachineFiles.full`."""
        return self._storage.writes.full

    def failed(self) -> Deferred[ConsensusError]:
        """See :meth:`IStateMachineFiles.failed`."""
        return self._storage.failed()

    def snapshot(self, version: int = 1) -> Iterator[bytes]:
        """Return an iterator over the keys and locations of values as of now, in chunks of at most 256 KiB."""
        self._pinned = self._log.pin_for_snapshot()
        return Snapshot(self._store, self.index, self._pinned, self.block_items)

    def sealed(self) -> Deferred[Sequence[StateFile]]:
        """See :meth:`IStateMachineFiles.sealed`.

        :raises RuntimeError: unless it is called exactly once after each :meth:`snapshot`.
        """
        named, self._pinned = self._pinned, None
        if named is None:
            raise RuntimeError("sealed() must follow snapshot()")
        problem = self._storage.problem
        return named.sealed() if problem is None else fail(problem)

    async def restore(self, chunks: AsyncIterator[bytes], files: Sequence[StateFile] = ()) -> None:
        """See :meth:`IStateMachineFiles.restore`. The old state and its files are released first."""
        self._compactor.stop()
        self._log.clear()
        log = self._log = ValueLog(self._storage, self._file_bytes)
        self._adopt(Store(*self._history, log), 0)
        self._applied()
        adopted = await log.adopt(files)
        store = Store(*self._history, log)
        loader = SnapshotLoader(store, _Reading(log, adopted), self._cleanup_steps)
        async for chunk in chunks:
            while (room := self._room()) is not None:
                await room
            loader.write(chunk)
        self._adopt(store, loader.finish())
        self._applied()
        self._compactor = self._new_compactor()
        log.sweep(adopted)
        self._compactor.schedule()

    def close(self) -> Deferred[None]:
        """See :meth:`IStateMachineFiles.close`."""
        if self._closed:
            return succeed(None)
        self._closed = True
        self._compactor.stop()
        return self._storage.close().addBoth(self._stop_threads)

    def _stop_threads(self, result: Any) -> Deferred[Any]:
        return DeferredList([executor.stop() for executor in self._own]).addCallback(lambda _: result)


class _Reading:
    """Reads a snapshot of either format into a store with value files."""

    def __init__(self, log: ValueLog, files: list[ValueFile]) -> None:
        self._log = log
        self._files = files
        self._inline = False

    def begin(self, header: dict[str, Any]) -> None:
        """Check that the snapshot came with all of its files."""
        self._inline = header["format"] == INLINE
        named = 0 if self._inline else header["files"]
        if named != len(self._files):
            raise ValueError(f"the snapshot refers to {named} files, but has {len(self._files)}")

    def record(self, key: bytes, written: bytes) -> bytes:
        """Return the record to keep."""
        if not self._inline:
            return self._log.take(key, written, self._files)
        check_record(key, written)
        return self._log.keep(key, written[: RECORD_HEAD.size], written[RECORD_HEAD.size :])


def _reads_values(part: Command | Compare) -> bool:
    """Return whether a part of a command may need values from the disk."""
    if isinstance(part, Put):
        return part.prev_kv or part.ignore_value
    if isinstance(part, Compare):
        return part.target is Target.VALUE and part.comparison not in _BY_HASH
    return isinstance(part, Range) or (isinstance(part, Delete) and part.prev_kv)
