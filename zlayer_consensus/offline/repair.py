"""Executes a repair. It can be interrupted at any point and repeated.

The order of the steps ensures this. The repair mark in the identity is durable before anything else changes. Everything
to be cut off is linked into the quarantine before its original name is removed. The new segments are complete in a
directory of their own before they replace the old ones.
"""

from __future__ import annotations

import posixpath
from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, replace

from ..errors import InvariantBroken, StorageFailed, StorageFull
from ..raft import NO_LOG, Entry, LogWrite
from ..storage.files import IFile, IFileSystem
from ..storage.interfaces import Identity
from ..storage.log._writer import LogWriter
from ..storage.log.identity import IDENTITY_NAME, write_identity
from ..storage.log.index import Summary
from ..storage.log.record import BATCH, Purge, SetState, encode_operation, encode_record
from ..storage.log.recovery import Layout, encode_seal_record, summary_of
from ..storage.log.run_ids import repair_run_ids
from ..storage.log.scan import walk_entries
from ..storage.log.segment import SEGMENT_HEADER, Segment, SegmentHeader, encode_header, segment_name
from ..storage.snapshots.files import SnapshotDirectory
from ._repair_runs import Run
from .inspect_snapshots import SnapshotFile
from .repair_plan import RepairPlan

__all__ = ["RepairOutcome", "discard", "execute", "finish_interrupted", "interrupted", "locked"]

_CHUNK_BYTES = 1 << 20
_NEW_SEGMENT = 64 << 10
"""Size of the new last segment. The node creates the next one with the configured size."""
_ID_BYTES = 16


@dataclass(frozen=True, slots=True)
class RepairOutcome:
    """The result of a repair.

    :param identity: the identity after the repair.
    :param quarantine: the directory with everything that was cut off.
    """

    identity: Identity
    quarantine: str


@contextmanager
def locked(files: IFileSystem, directory: str, snapshots: str) -> Iterator[None]:
    """Hold the locks of a data directory, which a running node also holds.

    :param snapshots: the directory of the state machine; it can be the same.
    :raises StorageLocked: if the node is running, or another tool is using the directory.
    """
    with ExitStack() as stack:
        stack.callback(files.lock(Layout(directory).lock).release)
        if files.exists(f"{snapshots}/snap"):
            files.list(f"{snapshots}/snap")  # refuses a symbolic link, before the lock is written through it
            stack.callback(files.lock(f"{snapshots}/snap/LOCK").release)
        yield


def interrupted(files: IFileSystem, directory: str) -> bool:
    """Return whether a repair was interrupted while swapping in the new log; see :func:`finish_interrupted`."""
    layout = Layout(directory)
    return files.exists(layout.replaced) or (files.exists(layout.repaired) and not files.exists(layout.wal))


def finish_interrupted(files: IFileSystem, directory: str) -> None:
    """Finish an interrupted repair, if the new log was already complete. The caller must hold the lock."""
    layout = Layout(directory)
    if files.exists(layout.repaired) and not files.exists(layout.wal):
        _put_in_place(files, layout)
    if files.exists(layout.replaced):
        discard(files, layout.replaced)
        files.sync_dir(directory)


def execute(
    files: IFileSystem,
    directory: str,
    snapshots: str,
    plan: RepairPlan,
    random_bytes: Callable[[int], bytes],
    advance: Callable[[int], object] = lambda _: None,
) -> RepairOutcome:
    """Execute a plan. The caller must hold the locks of the log and the snapshots.

    :param random_bytes: generates the repair id, and the salt of a segment.
    :param advance: called with the number of bytes of rewritten entries; see :attr:`RepairPlan.run`.
    :raises StorageFailed: if the disk fails. The repair can be repeated.
    """
    return _Repair(files, directory, snapshots, plan, random_bytes, advance).run()


class _Repair:
    def __init__(
        self,
        files: IFileSystem,
        directory: str,
        snapshots: str,
        plan: RepairPlan,
        random_bytes: Callable[[int], bytes],
        advance: Callable[[int], object],
    ) -> None:
        self._files = files
        self._layout = Layout(directory)
        self._snapshots = SnapshotDirectory(files, snapshots)
        self._plan = plan
        self._random_bytes = random_bytes
        self._advance = advance
        self._id = random_bytes(_ID_BYTES)
        self._aside = self._layout.cut_by(self._id)

    def run(self) -> RepairOutcome:
        plan, layout, files = self._plan, self._layout, self._files
        identity = plan.identity
        self._make_aside()
        if plan.identity_damaged and files.exists(f"{layout.directory}/{IDENTITY_NAME}"):
            self._set_aside(f"{layout.directory}/{IDENTITY_NAME}", IDENTITY_NAME)
            files.sync_dir(self._aside)
        if plan.marks:
            identity = replace(identity, repair=self._id)
            write_identity(files, layout.directory, identity)
        repair_run_ids(files, layout.directory, self._random_bytes)
        self._quarantine()
        if plan.rewrites_log:
            self._rewrite(identity)
        for each in plan.snapshots:
            self._remove_snapshot(each)
        finish_interrupted(files, layout.directory)
        return RepairOutcome(identity, self._aside)

    # The quarantine

    def _make_aside(self) -> None:
        files, layout = self._files, self._layout
        files.mkdir(layout.quarantine)
        files.list(layout.quarantine)  # refuses a symbolic link
        files.sync_dir(layout.directory)
        files.mkdir(self._aside)
        files.sync_dir(layout.quarantine)

    def _quarantine(self) -> None:
        """Link everything that will be changed or deleted into the quarantine, durably."""
        unsealed = self._unsealed()
        for path in (*self._plan.dropped, self._plan.cut, "" if unsealed is None else unsealed.path):
            if path:
                self._set_aside(path, posixpath.basename(path))
        for each in self._plan.snapshots:
            self._set_aside_tree(each.path, f"snap-{posixpath.basename(each.path)}")
        self._files.sync_dir(self._aside)

    def _unsealed(self) -> Segment | None:
        """Return the segment before the cut one, if a crash has prevented its seal.

        Recovery writes a missing seal only in the second newest segment. After the repair, another segment follows the
        cut one, so the repair has to write the seal.
        """
        run = self._plan.run
        if not self._plan.cut or run is None or len(run.index.segments) < 2 or run.index.segments[-2].sealed:
            return None
        return run.index.segments[-2]

    def _set_aside_tree(self, path: str, name: str) -> None:
        inside = _names_in(self._files, path)
        if inside is None:
            self._set_aside(path, name)
            return
        target = f"{self._aside}/{name}"
        self._files.mkdir(target)
        for child in inside:
            self._set_aside_tree(posixpath.join(path, child), f"{name}/{child}")
        self._files.sync_dir(target)

    def _set_aside(self, path: str, name: str) -> None:
        _duplicate(self._files, path, f"{self._aside}/{name}")

    # The segments

    def _rewrite(self, identity: Identity) -> None:
        """Build the new segments in a separate directory, and replace the old ones with them."""
        files, layout, run = self._files, self._layout, self._plan.run
        discard(files, layout.repaired)
        files.mkdir(layout.repaired)
        if files.exists(layout.reserve):
            _duplicate(files, layout.reserve, f"{layout.repaired}/{posixpath.basename(layout.reserve)}")
        if run is None:
            self._create_empty_log(identity)
        elif run.resumed:
            self._create_empty_log(identity)
            self._copy_entries(identity, run)
        else:
            kept = run.index.segments[:-1] if self._plan.cut else run.index.segments
            unsealed = self._unsealed()
            for segment in kept:
                if segment is unsealed:
                    self._write_cut(segment, summary_of(run.index.active.header))
                else:
                    _duplicate(files, segment.path, f"{layout.repaired}/{posixpath.basename(segment.path)}")
            if self._plan.cut:
                self._write_cut(run.index.active, run.index.summary)
                self._create_next_segment(identity, run.index.active, run.index.summary)
        files.sync_dir(layout.repaired)
        files.sync_dir(layout.directory)
        if files.exists(layout.wal):
            discard(files, layout.replaced)
            files.sync_dir(layout.directory)
            files.rename(layout.wal, layout.replaced)
            # Sync before the next rename: otherwise, a crash could preserve only the second one.
            files.sync_dir(layout.directory)
        _put_in_place(files, layout)

    def _write_cut(self, segment: Segment, summary: Summary) -> None:
        """Copy the valid part of a segment, and seal the copy."""
        header = segment.header
        seal = encode_seal_record(segment, summary)
        if segment.end + len(seal) > header.size:
            raise InvariantBroken(f"{segment.path} has no room for its seal after offset {segment.end}")
        with_file = self._create(segment_name(header.seq, header.last.index + 1), header.size)
        try:
            for at in range(0, segment.end, _CHUNK_BYTES):
                with_file.write(at, self._files.read(segment.path, at, min(_CHUNK_BYTES, segment.end - at)))
            with_file.write(segment.end, seal)
            with_file.sync()
        finally:
            with_file.close()

    def _create_next_segment(self, identity: Identity, last: Segment, summary: Summary) -> None:
        """Create the next segment. Its first record has the new term, vote and commit index."""
        plan = self._plan
        operations: list[Purge | SetState] = [Purge(plan.purge)] if plan.purge is not None else []
        operations.append(SetState(plan.state))
        payload = b"".join(map(encode_operation, operations))
        header = self._header(identity, last.header.seq + 1, summary, last.end, last.chain)
        index = summary.last.index
        record, _ = encode_record(BATCH, payload, 0, index + 1, index, SEGMENT_HEADER, header.salt, header.chain)
        self._write_new(header, record)

    def _create_empty_log(self, identity: Identity) -> None:
        """Create the only segment of an empty log that continues the snapshot."""
        plan = self._plan
        taken = [_sequence(path) for path in plan.dropped]
        point = plan.point
        last = NO_LOG if point is None else point.last
        state = plan.state._replace(commit=min(plan.state.commit, last.index))
        summary = Summary(last, last, state, last.index)
        self._write_new(self._header(identity, max(taken, default=0) + 1, summary, 0, 0), b"")

    def _copy_entries(self, identity: Identity, run: Run) -> None:
        """Copy the entries after a damaged record to the new log, because a segment must be valid from its start."""
        files, layout = self._files, Layout(self._layout.directory, posixpath.basename(self._layout.repaired))
        reserve = files.size(layout.reserve) if files.exists(layout.reserve) else 0
        size = run.index.segments[0].header.size
        writer = LogWriter(files, layout, identity.node_id, self._random_bytes, size, reserve, _CHUNK_BYTES, 0)
        _, start = writer.open()
        try:
            entries: list[Entry] = []
            waiting = 0
            for entry in walk_entries(files, run.index, start.last.index + 1, run.index.last.index):
                entries.append(entry)
                waiting += len(entry.raw)
                if waiting >= _CHUNK_BYTES:
                    writer.commit([LogWrite(entries=tuple(entries))])
                    self._advance(waiting)
                    entries, waiting = [], 0
            writer.commit([LogWrite(entries=tuple(entries), hard_state=self._plan.state)])
            self._advance(waiting)
        except BaseException:
            writer.close(False)
            raise
        writer.close(True)
        files.remove(layout.lock)

    def _header(self, identity: Identity, seq: int, summary: Summary, previous_end: int, chain: int) -> SegmentHeader:
        salt = int.from_bytes(self._random_bytes(4), "little")
        return SegmentHeader(
            identity.cluster_id, identity.node_id, identity.incarnation, seq, _NEW_SEGMENT, salt, chain, previous_end,
            summary.last, summary.purged, summary.state, summary.committed,
        )  # fmt: skip

    def _write_new(self, header: SegmentHeader, record: bytes) -> None:
        file = self._create(segment_name(header.seq, header.last.index + 1), header.size)
        try:
            file.write(0, encode_header(header))
            if record:
                file.write(SEGMENT_HEADER, record)
            file.sync()
        finally:
            file.close()

    def _create(self, name: str, size: int) -> IFile:
        file = self._files.create(f"{self._layout.repaired}/{name}")
        try:
            file.zero(0, size)
        except BaseException:
            file.close()
            raise
        return file

    # The snapshots

    def _remove_snapshot(self, each: SnapshotFile) -> None:
        if each.position is not None:
            self._snapshots.remove(each.position)
            return
        discard(self._files, each.path)
        self._files.sync_dir(self._snapshots.root)


def _put_in_place(files: IFileSystem, layout: Layout) -> None:
    files.rename(layout.repaired, layout.wal)
    files.sync_dir(layout.directory)


def _sequence(path: str) -> int:
    return int(posixpath.basename(path)[:16], 16)


def _names_in(files: IFileSystem, path: str) -> list[str] | None:
    """Return the names in a directory; None if the path is a file or a symbolic link."""
    try:
        return files.list(path)
    except StorageFailed:
        if not files.exists(path):
            raise
        return None


def discard(files: IFileSystem, path: str) -> None:
    """Delete a file, or a directory with its contents, if it exists."""
    if not files.exists(path):
        return
    for name in _names_in(files, path) or ():
        discard(files, posixpath.join(path, name))
    files.remove(path)


def _duplicate(files: IFileSystem, path: str, target: str) -> None:
    """Create a hard link to a file, or a durable copy if the file system does not support links."""
    if files.exists(target):
        files.remove(target)
    try:
        files.link(path, target)
        return
    except StorageFull:
        raise
    except StorageFailed:
        file = files.create(target)
    try:
        for at in range(0, files.size(path), _CHUNK_BYTES):
            file.write(at, files.read(path, at, _CHUNK_BYTES))
        file.sync()
    finally:
        file.close()
