"""The blocking half of the file log store. It owns the files; all its methods run on the store's executor."""

from __future__ import annotations

import functools
from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace
from typing import Concatenate, ParamSpec, TypeVar

from ...errors import InvariantBroken, LogCompacted, StorageFailed
from ...raft import Entry, LogWrite, RecoveredState, RunId
from .._file_operations import closed_on_error, sync_parent
from .._files import DiskSpace, IFile, IFileLock, IFileSystem
from .._interfaces import Identity
from ._packing import RecordBuilder, pack_writes
from ._segment_files import SegmentFiles
from .identity import IDENTITY_NAME, adopted_identity, read_identity, write_identity
from .index import LogIndex, Summary
from .record import BATCH, MARK, PAGE, SECTOR, Purge, encode_record, mark_position, record_bound, whole_sectors
from .recovery import Layout, Repair, encode_seal_record, leftover_segments, recover
from .run_ids import RunIdFile, RunIdRecord, make_run_ids, read_run_ids
from .scan import read_entries
from .segment import SEGMENT_HEADER, Segment, SegmentHeader, seal_bound

_P = ParamSpec("_P")
_R = TypeVar("_R")


def _fails_permanently(method: Callable[Concatenate[LogWriter, _P], _R]) -> Callable[Concatenate[LogWriter, _P], _R]:
    """Decorate a method, so that after it has failed once, all decorated methods raise that same error.

    The store refuses new calls after a failure, too. But others may already be queued on the executor by then.
    """

    @functools.wraps(method)
    def call(self: LogWriter, /, *args: _P.args, **kwargs: _P.kwargs) -> _R:
        if self._failure is not None:
            raise self._failure
        try:
            return method(self, *args, **kwargs)
        except BaseException as error:
            self._failure = error
            raise

    return call


_MIN_FREE_BYTES = 16 << 10
"""The minimum space to keep in the last segment of a full disk, for the records up to a purge, and a seal."""


class LogWriter:
    """Writes records to segments, and manages the other files of the log directory.

    If any method except ``read`` fails, every later call except ``close`` raises the same error, because the state on
    disk is unknown. Nothing is truncated or retried.

    :param segment_bytes: the size of a segment. A segment for a larger record is larger.
    :param reserve_bytes: the size of the file that becomes a segment when the disk is full.
    :param record_bytes: maximum payload of a record with more than one entry.
    :param tail_bytes: approximate size of the newest entries that ``open`` returns.
    """

    def __init__(
        self,
        file_system: IFileSystem,
        layout: Layout,
        node_id: int,
        random_bytes: Callable[[int], bytes],
        segment_bytes: int,
        reserve_bytes: int,
        record_bytes: int,
        tail_bytes: int,
    ) -> None:
        self.warnings: list[str] = []
        self.needs_purge = False
        """See ``ILogStore.needs_purge``."""
        self._file_system = file_system
        self._layout = layout
        self._files = SegmentFiles(file_system, self._layout.wal, self._layout.reserve, segment_bytes, reserve_bytes)
        self._node_id = node_id
        self._random_bytes = random_bytes
        self._record_bytes = record_bytes
        self._tail_bytes = tail_bytes
        self._identity: Identity
        self._index: LogIndex
        self._lock: IFileLock | None = None
        self._file: IFile | None = None
        self._run_ids: RunIdFile | None = None
        self._repair: Repair | None = None
        """What recovery has left to do before the first change."""
        self._marked = True
        """Whether no empty record is needed, because the active segment ends with one, or has no records at all."""
        self._failure: BaseException | None = None

    # Opening and closing

    def open(self) -> tuple[Identity, RecoveredState]:
        """Recover the log, or create one in an empty directory. For offline tools: it does not start a new run.

        An existing log stays as it is until a method is called that changes it. So a node can still refuse it.
        """
        try:
            return self._open()
        except BaseException:
            self.close(clean=False)
            raise

    def open_for_node(self) -> tuple[Identity, RecoveredState, RunIdRecord]:
        """Recover or create the log, and start a new run of the node; see ``ILogStore.open``."""
        identity, start = self.open()
        try:
            self._run_ids = RunIdFile(self._file_system, self._layout.directory, self._random_bytes)
        except BaseException:
            self.close(clean=False)
            raise
        return identity, start, self._run_ids.record

    def _open(self) -> tuple[Identity, RecoveredState]:
        fs = self._file_system
        layout = self._layout
        fs.mkdir(layout.directory)
        self._lock = fs.lock(layout.lock)
        self._files.fit(fs.total(layout.directory))

        identity = read_identity(fs, layout.directory)
        if identity is None:
            self._create_log()
            self._begin_writing()
        else:
            read_run_ids(fs, layout.directory)  # report damage before any change
            self._identity = identity
            self._index, self._marked, self._repair = recover(fs, layout, identity)
        return self._identity, self._recovered_state()

    def _begin_writing(self) -> None:
        """Before the first change: repair what a crash has left, open the active segment, and create the reserve."""
        if self._file is not None:
            return
        if self._repair is not None:
            self.warnings += self._repair()

        self._file = self._file_system.open(self._index.active.path)
        self.mark()
        self.drop_purged()
        self._files.make_room(0)
        if self._files.full:
            self.warnings.append(f"{self._layout.wal}: the disk is full or almost full")
        self._update_needs_purge()

    def _recovered_state(self) -> RecoveredState:
        index = self._index
        first = max(index.active.tail_start(self._tail_bytes), index.purged.index + 1)
        tail = read_entries(self._file_system, index, first, index.last.index, self._record_bytes + self._tail_bytes)
        if tail and tail[-1].index != index.last.index:
            tail = []  # a tail is of use only if it reaches the end of the log

        configs = []
        for config_index in index.configs():
            [entry] = read_entries(self._file_system, index, config_index, config_index, max_bytes=1)
            configs.append(entry)

        return RecoveredState(
            hard_state=index.state,
            purged=index.purged,
            last=index.last,
            terms=index.terms(),
            configs=tuple(configs),
            tail=tuple(tail),
        )

    def _create_log(self) -> None:
        """Create a new log. The identity comes last: a log with an identity but no segments counts as damaged."""
        fs = self._file_system
        layout = self._layout
        sync_parent(fs, layout.directory)
        fs.mkdir(layout.wal)
        fs.sync_dir(layout.directory)
        for path in leftover_segments(fs, layout):
            fs.remove(path)

        self._identity = Identity(self._node_id, self._random_bytes(16))
        self._index = LogIndex(Summary())
        size = self._files.segment_bytes
        header = self._header(seq=1, previous_end=0, chain=0, summary=Summary(), size=size)
        segment, file = self._files.create(header, size)
        file.close()
        self._index.segments.append(segment)

        make_run_ids(fs, layout.directory)
        write_identity(fs, layout.directory, self._identity)

    @_fails_permanently
    def save_run_ids(self, known_run_ids: Mapping[bytes, RunId]) -> None:
        """Save the run ids of other nodes; see ``ILogStore.save_run_ids``."""
        assert self._run_ids is not None
        self._begin_writing()
        self._run_ids.save_run_ids(known_run_ids)

    def _save_run(self) -> None:
        """Record the node's run before it changes the log. An offline tool has no run."""
        if self._run_ids is not None:
            self._run_ids.save_run()

    @_fails_permanently
    def adopt(self, identity: Identity) -> Identity:
        """Set node id, cluster, origin and name; see ``ILogStore.adopt``."""
        used = self._index.summary != Summary() or len(self._index.segments) > 1
        directory = self._layout.directory
        adopted = adopted_identity(self._identity, identity, used, f"{directory}/{IDENTITY_NAME}")
        if adopted == self._identity:
            return adopted

        # If a volume was mounted here since the start, the path may lead to the data directory of another node.
        # Overwriting the identity there would make that node's data unusable.
        if read_identity(self._file_system, directory) != self._identity:
            raise StorageFailed("use", directory, "a volume was mounted there after the start; start the node again")

        self._begin_writing()
        self._save_run()
        write_identity(self._file_system, directory, adopted)
        self._identity = adopted
        return adopted

    def close(self, clean: bool) -> None:
        """Release the files and the lock.

        :param clean: whether this is an orderly stop. The log is then ended with an empty record (see :meth:`mark`), so
            that the next start knows that the last write was complete. A log that was only read stays as it is.
        """
        try:
            if self._file is not None:
                if clean and self._failure is None:
                    self.mark()
                    self._files.discard_spare()
                self._file.close()
            if self._run_ids is not None:
                self._run_ids.close()
            self._files.close()
        finally:
            self._file = None
            if self._lock is not None:
                self._lock.release()
                self._lock = None

    # Writing

    @_fails_permanently
    def commit(self, items: Sequence[LogWrite | Purge]) -> bool:
        """Write a group durably. Each record is synced before the next one is written.

        :return: whether ``do_work`` has anything to do.
        :raises InvariantBroken: if a write breaks a rule of the log.
        """
        self._begin_writing()
        self._save_run()
        try:
            for record in pack_writes(items, self._index, self._record_bytes):
                self._append(record)
        except ValueError as error:
            raise InvariantBroken(str(error)) from error

        if self._files.full:  # otherwise, no purge is needed
            self._update_needs_purge()
        return self._files.wants_spare(self._index.active) or self._index.has_purged

    def _append(self, record: RecordBuilder) -> None:
        payload = b"".join(record.buffers)
        active = self._index.active

        # After the record, there must be room for an empty record and for the seal.
        room = record_bound(len(payload)) + PAGE
        growth = record.points, record.terms, record.configs
        if active.end + room + active.seal_size(*growth) > active.header.size:
            self._rotate(room + seal_bound(*growth))
            active = self._index.active

        self._index.apply(record.operations, active.end)
        self._write(active, BATCH, payload, record.entries, record.first)
        self._marked = False

    def _write(self, active: Segment, kind: int, payload: bytes, entries: int = 0, first: int = 0) -> None:
        """Write one record at the end of the active segment, and sync it."""
        last = self._index.last.index
        if not entries:
            first = last + 1
        record, chain = encode_record(kind, payload, entries, first, last, active.end, active.header.salt, active.chain)

        assert self._file is not None
        self._file.write(active.end, record)
        self._file.sync()

        active.end += len(record)
        active.chain = chain

    @_fails_permanently
    def mark(self) -> None:
        """Write an empty record (a MARK), unless the last record is one.

        Recovery drops an incomplete last record, because a crash may have interrupted its write. But a record is only
        written after the one before it is durable. So if a MARK follows an invalid record, recovery knows that durable
        data was damaged, and reports that.
        """
        if self._marked:
            return

        active = self._index.active
        position = mark_position(active.end)
        if position + SECTOR + active.seal_size(0, 0, 0) <= active.header.size:
            active.end = position
            self._write(active, MARK, b"")
            self._marked = True

    def _rotate(self, room: int) -> None:
        """Continue in a new segment with at least ``room`` bytes.

        Recovery relies on the order: the new file is durable under its name before the old one is sealed, and the seal
        is durable before the first record is written to the new file.
        """
        index = self._index
        old = index.active
        min_size = SEGMENT_HEADER + room
        size = max(self._files.segment_bytes, min_size)
        header = self._header(old.header.seq + 1, old.end, old.chain, index.summary, size)
        segment, file = self._files.create(header, min_size)

        assert self._file is not None
        seal = encode_seal_record(old, index.summary)
        with closed_on_error(file):
            self._file.write(old.end, seal)
            self._file.sync()
            self._file.close()
        old.sealed = True
        old.seal_bytes = len(seal)

        index.segments.append(segment)
        self._file = file
        self._marked = True

    def _header(self, seq: int, previous_end: int, chain: int, summary: Summary, size: int) -> SegmentHeader:
        salt = int.from_bytes(self._random_bytes(4), "little")
        return SegmentHeader(
            cluster_id=self._identity.cluster_id,
            node_id=self._identity.node_id,
            incarnation=self._identity.incarnation,
            seq=seq,
            size=whole_sectors(size),
            salt=salt,
            chain=chain,
            previous_end=previous_end,
            last=summary.last,
            purged=summary.purged,
            state=summary.state,
            committed=summary.committed,
        )

    @property
    def full(self) -> bool:
        """Whether the disk is full."""
        return self._files.full

    @_fails_permanently
    def space(self, keep: int) -> DiskSpace:
        """Check the free space; see ``ILogStore.space``."""
        self._begin_writing()
        self.drop_purged()
        space = self._files.make_room(keep)
        self._update_needs_purge()
        return replace(space, segments=tuple((each.first, each.end) for each in self._index.segments))

    def _update_needs_purge(self) -> None:
        oldest = self._index.segments[0]
        active = self._index.active
        almost_full = active.header.size - active.end < max(active.header.size // 2, _MIN_FREE_BYTES)
        # A purge helps only if it can free the oldest segment, and uncommitted entries are never purged.
        helps = oldest is not active and oldest.last <= self._index.committed
        self.needs_purge = self.full and almost_full and helps and not self._files.holds_reserve()

    @_fails_permanently
    def do_work(self) -> bool:
        """Delete purged segments, or prepare a part of the next one. Return whether there is more to do."""
        self.drop_purged()
        active = self._index.active
        if self._files.wants_spare(active):
            self._files.extend_spare(active.header.seq + 1)
        return self._files.wants_spare(active)

    # Reading and purging

    def read(self, first: int, last: int, max_bytes: int) -> list[Entry]:
        """Read entries; see ``ILogStore.read``.

        :raises ValueError: if ``first`` is after the last durable entry.
        """
        if first <= self._index.purged.index:
            raise LogCompacted(self._index.purged.index + 1)
        end = self._index.last.index
        if first > end or last < first:
            raise ValueError(f"entries {first} to {last} are not in the log, which ends at {end}")
        return read_entries(self._file_system, self._index, first, min(last, end), max_bytes)

    def drop_purged(self) -> None:
        """Delete the files of segments whose entries are all purged, oldest first."""
        taken = self._index.take_purged()
        for segment in taken:
            self._files.remove(segment)
        if taken:
            self._file_system.sync_dir(self._layout.wal)
            self._update_needs_purge()
