"""Writes the chunks of a leader's snapshot to the disk. ``_sending`` describes a transfer."""

from __future__ import annotations

from hashlib import sha256
from typing import Any

from twisted.internet.defer import Deferred, succeed

from ...errors import InvalidMessage, StorageError, StorageFull
from ...network import SnapshotChunk, SnapshotChunkReply
from ...raft import LogId, RaftCore
from ...storage import ISnapshotReceiver, IStateMachineStore, decode_manifest
from .._base._context import NodeContext, Part
from .._driver import Driver
from .._state._disk_space import DiskSpaceMonitor
from .._state._incoming import IncomingSnapshot, TransferKey
from ._installer import SnapshotInstaller


class SnapshotReceiver(Part):
    """Receives leaders' snapshots, one at a time. A newer leader's has priority (H-64, J-85)."""

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        store: IStateMachineStore,
        installer: SnapshotInstaller,
        space: DiskSpaceMonitor,
        incoming: IncomingSnapshot,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._store = store
        self._installer = installer
        self._space = space
        self._incoming = incoming
        self._logged_position: LogId | None = None
        """The last snapshot for which a lack of disk space was logged."""
        self._writing = False

    def _fits(self) -> bool:
        """Return whether the rest of the snapshot fits on the disk, as far as is known (A-26)."""
        return self._space.room_for_snapshot() >= self._incoming.remaining_bytes()

    def is_early(self, chunk: SnapshotChunk) -> bool:
        """Return whether a chunk belongs to the current transfer, but cannot be written yet."""
        if not chunk.data or self._incoming.receiver is None:
            return False
        if TransferKey(chunk.term, chunk.last, chunk.digest) != self._incoming.key:
            return False
        return self._writing or (chunk.part, chunk.offset) > self._incoming.receiver.position

    def chunk(self, sender: int, chunk: SnapshotChunk) -> Deferred[SnapshotChunkReply]:
        """Ask the core whether it accepts a snapshot from this sender, and handle the chunk accordingly."""
        verdict: Deferred[str] = Deferred()
        self._driver.snapshot_offered(verdict, sender, chunk.term, chunk.last)
        return verdict.addCallback(self._on_verdict, chunk)

    def _on_verdict(self, verdict: str, chunk: SnapshotChunk) -> Any:
        if self._installer.installing:
            return self._reply("busy")
        if verdict == "covered":
            self._drop_if_covered(chunk)
            return self._reply("installed")
        if verdict != "accept":
            return self._reply(verdict)
        return Deferred.fromCoroutine(self._accept(chunk))

    def _reply(self, status: str) -> SnapshotChunkReply:
        if self._incoming.receiver is None:
            part, offset = 0, 0
        else:
            part, offset = self._incoming.receiver.position
        return SnapshotChunkReply(self._core.term, status, part, offset)

    def _drop_if_covered(self, chunk: SnapshotChunk) -> None:
        """Drop the current transfer if it goes no further than ``chunk``, whose entries this node already has."""
        if self._incoming.receiver is None or self._incoming.key is None or self._writing:
            return
        if self._incoming.key.last <= chunk.last:
            _ = self._drop().addErrback(self._installer.fail)

    async def _accept(self, chunk: SnapshotChunk) -> SnapshotChunkReply:
        """Write a chunk that the core has accepted, and start to install the snapshot once it is complete."""
        key = TransferKey(chunk.term, chunk.last, chunk.digest)
        if self._writing:
            return self._reply("busy")

        self._writing = True
        self._incoming.received_at = self._clock.seconds()
        try:
            if chunk.manifest:
                await self._announced(key, chunk)
                if not self._fits():
                    self._wait_for_room(chunk.last)
                    return self._reply("full")
            elif key != self._incoming.key or self._incoming.receiver is None:
                return self._reply("restart")

            receiver = self._incoming.receiver
            assert receiver is not None
            if chunk.data and receiver.position == (chunk.part, chunk.offset):
                await self._write(receiver, chunk)
                if self._incoming.receiver is None:
                    return self._reply("full")
        finally:
            self._writing = False

        self._lifecycle.check_running()  # an installation must not start while the stores are being closed
        receiver = self._incoming.receiver
        if receiver is None or not receiver.complete:
            return self._reply("continue")

        self._incoming.end()
        self._installer.start(receiver)
        return self._reply("busy")

    async def _announced(self, key: TransferKey, chunk: SnapshotChunk) -> None:
        """Check the manifest in an announcement, and start or resume the transfer of that snapshot."""
        if sha256(chunk.manifest).digest() != chunk.digest:
            raise InvalidMessage("snapshot: the digest is not that of the manifest")
        try:
            manifest = decode_manifest(chunk.manifest)
        except ValueError as error:
            raise InvalidMessage(f"snapshot: {error}") from error
        if manifest.point.last != chunk.last:
            raise InvalidMessage(f"snapshot: the manifest is for {manifest.point.last}, the message for {chunk.last}")

        # The term is not compared, because a new leader can resume the transfer of the same snapshot.
        old = self._incoming.key
        is_other_snapshot = old is not None and (old.last, old.digest) != (key.last, key.digest)
        if self._incoming.receiver is not None and is_other_snapshot:
            await self._drop()
            self._lifecycle.check_running()

        self._incoming.announced(key, self._store.receiver(manifest), chunk.needed)

    def _wait_for_room(self, position: LogId) -> None:
        """Log that the snapshot at ``position`` does not fit. If it is needed, the disk counts as full meanwhile."""
        if position != self._logged_position:
            self._logged_position = position
            self._log.error(
                "A leader's snapshot waits for disk space: it needs {needed:,} more bytes, and {free:,} are free",
                needed=self._incoming.remaining_bytes(),
                free=self._space.room_for_snapshot(),
            )
        if self._space.lacks_room() and not self._space.full:
            self._space.check()

    async def _write(self, receiver: ISnapshotReceiver, chunk: SnapshotChunk) -> None:
        try:
            await receiver.write(chunk.part, chunk.offset, chunk.data)
        except ValueError as error:
            # The reply names the next position: a part with a wrong digest starts over.
            self._log.warn("A chunk of a leader's snapshot was refused: {error}", error=error)
        except StorageFull as error:
            self._log.error("A leader's snapshot was not received: {error}", error=error)
            self._space.check()
            await self._drop()
        except StorageError as error:
            self._lifecycle.fail(error)
            raise

    def _drop(self) -> Deferred[None]:
        receiver = self._incoming.receiver
        self._incoming.end()
        if receiver is None:
            return succeed(None)
        return receiver.abort()
