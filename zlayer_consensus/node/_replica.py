"""This member's copy of the state: applies the log, compares the result, saves it, and replaces it.

The replica knows no proposal and no read. It gives outcomes to ``Callers``, and tells subscribers of its progress.
``AppliedState`` says what may be done with the state, and when.
"""

from __future__ import annotations

from twisted.internet.defer import Deferred

from ..network import DigestReply, SnapshotChunk, SnapshotChunkReply
from ..raft import RaftCore
from ..storage import ICheckpoints, ILogStore, IStateMachineStore
from ._applier import Applier, Callers
from ._base._context import NodeContext, Part
from ._base._observers import Observers
from ._driver import Driver
from ._execution._processor import CommandProcessor
from ._members._peers import Peers
from ._members._run_ids import RunIds
from ._snapshots._after_upgrade import SnapshotAfterUpgrade
from ._snapshots._at_shutdown import SnapshotAtShutdown
from ._snapshots._builder import SnapshotBuilder
from ._snapshots._checkpoints import Checkpoints
from ._snapshots._early_chunks import EarlyChunks
from ._snapshots._first import FirstSnapshot
from ._snapshots._installer import SnapshotInstaller
from ._snapshots._kept_at_stop import IKeptAtStop, KeptAtStop
from ._snapshots._policy import SnapshotPolicy
from ._snapshots._receiving import SnapshotReceiver
from ._snapshots._resuming import can_resume
from ._snapshots._sending import SnapshotSenders
from ._state._agreement import Agreement
from ._state._applied import AppliedState
from ._state._applied_index import AppliedWaits
from ._state._digest_comparison import RecordedDigest
from ._state._digests import Digests
from ._state._disk_space import DiskSpaceMonitor
from ._state._incoming import IncomingSnapshot
from ._state._own_digests import OwnDigests
from ._state._pauses import ApplyPauses
from ._state._replay_check import ReplayCheck


class Replica(Part):
    """Creates and connects the parts that keep the state. The rest of the node uses only the public names here.

    :param keeps_files: whether the machine's working directory can outlast the node.
    :param expected: the digest that the replay of the log has to reproduce.
    """

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        peers: Peers,
        run_ids: RunIds,
        *,
        log_store: ILogStore,
        store: IStateMachineStore,
        keeps_files: bool,
        space: DiskSpaceMonitor,
        incoming: IncomingSnapshot,
        applied: AppliedState,
        pauses: ApplyPauses,
        waits: AppliedWaits,
        expected: RecordedDigest | None,
        processor: CommandProcessor,
        callers: Callers,
        observers: Observers,
    ) -> None:
        super().__init__(node)
        self._applied = applied
        self._pauses = pauses

        # Applying and comparing.
        self._own_digests = own = OwnDigests(node, core, applied, processor.digest)
        self._agreement = agreement = Agreement(node, core, driver, applied, own, run_ids)
        self.digests = Digests(node, core, driver, peers, applied, own, agreement)
        replay_check = ReplayCheck(node, applied, expected, own, pauses)
        self._applier = applier = Applier(
            node, core, log_store, store, applied, processor, callers, own, observers, pauses, waits, replay_check
        )

        # Saving.
        self._policy = policy = SnapshotPolicy(
            node, core, store, applied, space, processor, agreement, can_resume=can_resume(applied.machine)
        )
        self.snapshots = builder = SnapshotBuilder(
            node, core, driver, store, applied, space, processor, applier, policy
        )
        self._checkpoints: Checkpoints | None = None
        if ICheckpoints.providedBy(applied.machine):
            self._checkpoints = Checkpoints(node, store, applied, applier, space, agreement, policy, builder)
        self._kept_at_stop: KeptAtStop | None = None
        if keeps_files and IKeptAtStop.providedBy(applied.machine):
            self._kept_at_stop = KeptAtStop(node, applied, space, policy)
        self._first_snapshot = FirstSnapshot(node, store, applied, processor, applier, builder)
        self._after_upgrade = SnapshotAfterUpgrade(node, self.digests, agreement, store, applied, builder)
        self._at_shutdown = SnapshotAtShutdown(node, store, applied, processor, policy, builder)

        # Sending and replacing.
        self._senders = SnapshotSenders(node, core, driver, store, peers)
        self._installer = SnapshotInstaller(node, core, driver, applied, applier, policy, builder, space)
        self._receiver = SnapshotReceiver(node, core, driver, store, self._installer, space, incoming)
        self._early_chunks = EarlyChunks(node, self._receiver)

        for callback in (observers.notify, builder.consider, space.entries_applied, self.digests.entries_applied):
            applier.subscribe(callback)

        # For the core's effects. Methods would cost each write several calls.
        self.committed = applier.committed
        self.apply = applier.pump
        self.truncated = own.truncated
        self.send_snapshot = self._senders.start

        # For later parts.
        self.subscribe = applier.subscribe
        self.slice_applied = applier.slice_applied
        self.compared = agreement.compared

    def receive_chunk(self, sender: int, chunk: SnapshotChunk) -> Deferred[SnapshotChunkReply]:
        """Take a chunk of a leader's snapshot."""
        return self._early_chunks.chunk(sender, chunk)

    def report_digests(self) -> DigestReply:
        """Return this member's digests, for another member."""
        return self._own_digests.report()

    @property
    def is_installing(self) -> bool:
        """Whether a leader's snapshot is being installed."""
        return self._installer.installing

    @property
    def may_keep_files(self) -> bool:
        """Whether the next start may resume from the machine's files. Ask it when the node has stopped.

        Checkpoints are durable, so they also outlast a failure elsewhere in the node. The files of any other machine
        stay only after an orderly stop.
        """
        if self._kept_at_stop is None:
            return self._applied.may_keep_files
        return self._kept_at_stop.is_sealed and self._lifecycle.cause is None

    def start(self) -> None:
        """Commit the loaded state, and recall whether it has differed. If that fails, the node stops."""
        if self._checkpoints is not None:
            self._checkpoints.start()
        if self._lifecycle.running:
            self._agreement.recall_difference()

    async def save(self) -> None:
        """Stop applying, and save the state with every command whose result this node has given out."""
        if self._lifecycle.running:
            self._pauses.pause()
            self.take_checkpoint()

        paused_at = self._clock.seconds()
        if self._lifecycle.running:  # the checkpoint may have failed
            await self._at_shutdown.take()
        if self._lifecycle.running and self._kept_at_stop is not None:
            await self._kept_at_stop.seal(paused_at)

    def take_checkpoint(self) -> None:
        """Have a machine with checkpoints commit now, if it can. If that fails, the node stops."""
        if self._checkpoints is not None:
            self._checkpoints.take()

    def halt(self) -> None:
        """Apply no further entry."""
        self._applier.disable()

    def stop(self) -> None:
        """End the snapshots that are under way."""
        self.snapshots.abandon()
        self._early_chunks.stop()
        self._installer.stop()
