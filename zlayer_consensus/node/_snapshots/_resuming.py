"""Lets a starting node resume from its machine's last checkpoint, or else empties the machine's directory.

Snapshots and the log make the state durable. The files only save time, so any doubt leads to a rebuild.

The record is the same for a machine with ``ICheckpoints`` and for one with ``IKeptAtStop``, and so are the checks.
"""

from __future__ import annotations

from typing import Any, NamedTuple

from twisted.internet.defer import Deferred

from ...raft import RecoveredState, SnapshotPoint
from ...storage import FileStateMachine, ICheckpoints, ILogStore, MachineFiles, log_has
from .._base._context import NodeContext, Part
from .._execution._replies import describe
from .._members._run_ids import RunIds
from .._state._applied import SLICE_SECONDS, AppliedState
from .._state._sessions import SessionLoader, SessionTable
from ._checkpoint_record import IN_DOUBT, CheckpointRecord
from ._kept_at_stop import IKeptAtStop


def can_resume(machine: object) -> bool:
    """Return whether a machine is of a kind that keeps its files from one start to the next."""
    return bool(ICheckpoints.providedBy(machine) or IKeptAtStop.providedBy(machine))


class _Unusable(Exception):
    """The node has to rebuild its state. The text says why."""


class _Checkpoint(NamedTuple):
    record: CheckpointRecord
    point: SnapshotPoint
    sessions: SessionTable


class Resuming(Part):
    """Opens a machine that keeps its files, once the node has accepted its log and its snapshots.

    :param start: what was recovered from the stores.
    """

    def __init__(
        self,
        node: NodeContext,
        log_store: ILogStore,
        store: FileStateMachine,
        files: MachineFiles,
        start: RecoveredState,
        run_ids: RunIds,
    ) -> None:
        super().__init__(node)
        self._log_store = log_store
        self._store = store
        self._files = files
        self._start = start
        self._run_ids = run_ids

    async def resume(self, applied: AppliedState) -> bool:
        """Adopt the last checkpoint, or else open the machine in an empty directory; return whether it was adopted.

        :raises StorageCorrupt: if the state would have to be rebuilt from a damaged snapshot or log. The files stay.
        """
        self._lifecycle.start_phases.begin("opening its working directory")
        if not await self._files.exist():
            self._log_rebuild(applied.machine, "its working directory is empty")
            await self._store.open_machine()
            return False

        try:
            checkpoint = await self._decode(await self._read_record(applied.machine))
            self._check_owner(checkpoint.record)
            self._check_position(checkpoint.point)
        except _Unusable as reason:
            self._log_rebuild(applied.machine, str(reason))
        else:
            self._adopt(checkpoint, applied)
            return True

        await self._files.abandon()

        if ICheckpoints.providedBy(applied.machine):
            # If the snapshot or the log is damaged, the files may be the last copy of the state.
            await self._verify_snapshot()
            await self._verify_log()
        self._lifecycle.start_phases.begin("emptying its working directory")
        await self._store.open_machine()
        return False

    async def _read_record(self, machine: Any) -> bytes:
        try:
            await self._lifecycle.waits.watch(Deferred.fromCoroutine(self._files.open_kept()), machine, "open")
            return bytes(machine.last_checkpoint())
        except Exception as error:  # whatever the database raises
            if ICheckpoints.providedBy(machine):  # one with IKeptAtStop raises after every crash
                self._log.failure("The working directory of node {node} cannot be used", node=self._me.node_id)
            raise _Unusable(f"its machine cannot use its files: {describe(error)}") from error

    async def _decode(self, data: bytes) -> _Checkpoint:
        if not data:
            raise _Unusable("its machine has no checkpoint")
        if data == IN_DOUBT:
            raise _Unusable("its last checkpoint is of a state that was in doubt")
        try:
            record = CheckpointRecord.decode(data)
            return _Checkpoint(record, record.point(), await self._load_sessions(record.sessions))
        except Exception as error:  # also whatever the contents of a later release raise
            raise _Unusable(f"its checkpoint cannot be read: {error}") from error

    async def _load_sessions(self, chunks: list[bytes]) -> SessionTable:
        loader = SessionLoader()
        slice_end = self._clock.seconds() + SLICE_SECONDS
        for chunk in chunks:
            loader.feed(chunk)
            if self._clock.seconds() >= slice_end:
                await self._lifecycle.sleep(0)
                slice_end = self._clock.seconds() + SLICE_SECONDS

        if loader.table is None or not loader.done:
            raise ValueError("it ends within the session table")
        return loader.table

    def _check_owner(self, record: CheckpointRecord) -> None:
        """Refuse a state that this member, with this release, has not computed, or has computed wrongly."""
        identity = self._me.identity
        declaration = self._node.declaration
        if (record.cluster_id, record.incarnation) != (identity.cluster_id, identity.incarnation):
            raise _Unusable("its checkpoint is of another member")
        if record.version != declaration.levels.application:
            raise _Unusable("its checkpoint is of another version of the application")
        if record.digest_kind != declaration.digest_kind:
            raise _Unusable("its checkpoint is of another kind of digest")
        if self._run_ids.differed_after:
            raise _Unusable("it has differed from the other members")

    def _check_position(self, point: SnapshotPoint) -> None:
        """Refuse a state that does not lie between the newest snapshot and the end of the log."""
        snapshot = self._start.snapshot
        if point.last.index < self._start.last_applied:
            raise _Unusable("its snapshot is newer than its checkpoint")
        if not log_has(self._start, point.last):
            raise _Unusable("its log lacks the entry of its checkpoint")
        if snapshot is not None and snapshot.membership.levels.application != point.membership.levels.application:
            raise _Unusable("it has no snapshot since the version switch")  # the replay of the rise leads to one

    def _adopt(self, checkpoint: _Checkpoint, applied: AppliedState) -> None:
        record, point, sessions = checkpoint
        self._node.declaration.check_cluster(point.membership)
        applied.restore(point, sessions)
        applied.changed_at = record.changed_at
        if point.last.index > self._start.last_applied:  # otherwise the snapshot has followed this checkpoint
            applied.bytes = record.unsaved_bytes

        text = "node {node} resumes from its checkpoint of entry {index}"
        self._log.info(text, node=self._me.node_id, index=applied.index)

    async def _verify_snapshot(self) -> None:
        if self._start.snapshot is None:
            return
        self._lifecycle.start_phases.begin(f"verifying its snapshot of entry {self._start.last_applied}")
        reader = self._store.reader()
        try:
            for part in range(len(reader.manifest.parts)):
                await reader.read(part, 0, 1)  # the store verifies a part as a whole before it returns any of it
        finally:
            reader.close()

    async def _verify_log(self) -> None:
        self._lifecycle.start_phases.begin("verifying its log")
        index = self._start.last_applied
        last = self._start.last.index
        while index < last:
            entries = await self._log_store.read(index + 1, last, self._node.chunk_sizes.apply_bytes)
            index = entries[-1].index

    def _log_rebuild(self, machine: object, reason: str) -> None:
        if not self._start.last.index:  # a new node has nothing to rebuild
            return

        # For a machine with IKeptAtStop, a rebuild is the ordinary start after any crash or upgrade.
        log = self._log.warn if ICheckpoints.providedBy(machine) else self._log.info
        log("node {node} rebuilds its state, because {reason}", node=self._me.node_id, reason=reason)
