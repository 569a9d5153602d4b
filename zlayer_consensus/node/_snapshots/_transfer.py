"""Sends and receives snapshots: in resumable chunks, without holding a whole snapshot in memory (§7)."""

from __future__ import annotations

from collections import deque
from functools import partial
from hashlib import sha256
from typing import Any, NamedTuple

from twisted.internet.defer import CancelledError, Deferred, succeed

from ..._util.backoff import backoff
from ...errors import ConsensusError, InvalidMessage, NodeRemoved, NodeStopped, StorageError, StorageFull
from ...network import RpcReply, SnapshotChunk, SnapshotChunkReply
from ...raft import LogId, RaftCore, SendSnapshot
from ...storage import ISnapshotReader, ISnapshotReceiver, IStateMachineStore, decode_manifest, encode_manifest
from .._base._clock import Timer
from .._base._context import NodeContext, Part
from .._driver import Driver
from .._members._peers import Peers
from .._state._applied import AppliedState
from .._state._disk_space import DiskSpaceMonitor
from .._writes._applier import Applier
from ._builder import SnapshotBuilder

_BACK_OFF_FROM = 0.1
_BACK_OFF_TO = 2.0
_ANNOUNCED_FOR = 10 * _BACK_OFF_TO
"""Seconds for which an announcement is valid. A sender that still waits for room repeats it."""


class SnapshotSenders(Part):
    """Sends snapshots from this leader, at most one at a time to each peer."""

    def __init__(
        self, node: NodeContext, core: RaftCore, driver: Driver, store: IStateMachineStore, peers: Peers
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._store = store
        self._peers = peers
        self._tasks: dict[int, Deferred[None]] = {}

    def start(self, request: SendSnapshot) -> None:
        """Send the newest snapshot to a peer, in place of any earlier one. The outcome becomes an input of the core."""
        old = self._tasks.pop(request.peer, None)
        if old is not None:
            old.cancel()
        task = self._tasks[request.peer] = self._lifecycle.task(self._run(request))
        _ = task.addBoth(self._ended, request.peer, task)

    def _ended(self, _result: object, peer: int, task: Deferred[None]) -> None:
        if self._tasks.get(peer) is task:
            del self._tasks[peer]

    async def _run(self, request: SendSnapshot) -> None:
        last: LogId | None = None
        try:
            sender = _Sender(self._node, self._core, self._driver, self._store, self._peers, request.peer)
            try:
                last = await sender.run()
            finally:
                sender.close()
        except (CancelledError, NodeStopped):
            pass
        except LookupError:
            self._log.warn("There is no snapshot to send to node {peer}", peer=request.peer)
        except StorageError as error:
            # The snapshot is damaged, and other files may be damaged, too (J-27).
            self._lifecycle.fail(error)
        except Exception:
            self._log.failure("Sending a snapshot to node {peer} failed", peer=request.peer)
        self._driver.snapshot_sent(request, last)


class _Call(NamedTuple):
    """A chunk in flight.

    :param end: the position after its data.
    """

    reply: Deferred[RpcReply]
    end: tuple[int, int]
    has_data: bool
    sent_at: float


class _Sender(Part):
    """One transfer: first the manifest, then the chunks, from the position that the receiver names.

    Several chunks are in flight, within the limits for appends. Their number starts at one, and grows only while
    replies come quickly, so that on a slow link no chunk times out because it shares the link with others. If a chunk
    is not accepted, those behind it are given up.
    """

    def __init__(
        self, node: NodeContext, core: RaftCore, driver: Driver, store: IStateMachineStore, peers: Peers, peer: int
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._store = store
        self._peers = peers
        self._peer = peer
        reader = store.reader()
        self._reader: ISnapshotReader = reader
        self._term = core.term
        self._last = reader.manifest.point.last
        self._sizes = [size for size, _ in reader.manifest.parts]
        self._manifest = encode_manifest(reader.manifest)
        self._digest = sha256(self._manifest).digest()
        self._position = (0, 0)
        """Up to where the peer has confirmed the data."""
        self._announced = False
        self._in_flight: deque[_Call] = deque()
        self._must_ask = False
        """Whether the peer may be several chunks further, because their replies were lost."""
        self._window = 1
        """How many chunks may be in flight now."""
        config = node.config
        self._max_window = max(
            1, min(config.effective_inflight_appends, config.max_inflight_bytes // config.snapshot_chunk_bytes)
        )

    def close(self) -> None:
        """Release the snapshot, and give up the chunks in flight."""
        self._give_up_in_flight()
        self._reader.close()

    async def run(self) -> LogId | None:
        """Send the snapshot; return its position when the peer has it, or None if the transfer has failed."""
        furthest = (-1, 0)
        progress_at = self._clock.seconds()
        delays = backoff(_BACK_OFF_FROM, _BACK_OFF_TO)
        while self._core.term == self._term and self._peer in self._core.progress():  # it leads, and has this peer
            before = self._position if self._announced else (-1, 0)
            status = await self._exchange()
            now = self._clock.seconds()
            if status == "installed":
                return self._last
            if status == "stale" or (status == "full" and self._superseded()):
                return None
            if status == "restart":
                furthest = (-1, 0)
                continue
            # Resending a damaged part needs no pause, but is no progress either: it may be damaged every time.
            moved = status == "continue" and self._position > before
            if status == "continue" and self._position > furthest:
                furthest = self._position
                progress_at = now
                delays = backoff(_BACK_OFF_FROM, _BACK_OFF_TO)
            elif now - progress_at >= self._config.effective_snapshot_timeout:
                self._log.warn("The snapshot for node {peer} makes no progress; the transfer ends", peer=self._peer)
                return None
            if not moved:
                await self._lifecycle.sleep(next(delays))
        return None

    def _is_needed(self) -> bool:
        """Return whether the peer needs entries that are purged here. A peer with a full disk gets offers anyway."""
        core = self._core
        progress = core.progress().get(self._peer)
        return progress is not None and progress.next_index <= core.purged.index

    def _superseded(self) -> bool:
        """Return whether this snapshot was replaced by another one, for which the peer may have room."""
        return self._store.newest() != self._reader.manifest

    async def _exchange(self) -> str:
        """Send as many chunks as may be in flight; return the status of the reply to the oldest, or ``lost``."""
        await self._fill_window()
        call = self._in_flight.popleft()
        status = await self._status(call.reply)
        self._must_ask = status == "lost" and (self._must_ask or bool(self._in_flight))
        if status == "continue" and call.has_data and self._position == call.end:
            quick = self._clock.seconds() - call.sent_at < self._config.bulk_timeout / 8
            self._window = min(self._window + 1, self._max_window) if quick else max(1, self._window - 1)
            return status
        if self._in_flight and status in ("busy", "continue", "full") and self._position < call.end:
            # The peer cannot keep so many chunks: it has lower limits, or no room.
            self._max_window = max(1, self._window // 2)
        self._give_up_in_flight()
        return status

    async def _fill_window(self) -> None:
        while len(self._in_flight) < self._window:
            start = self._in_flight[-1].end if self._in_flight else self._position
            if self._in_flight and start[0] >= len(self._sizes):
                return
            chunk = await self._chunk(*start)
            reply = self._peers.call(self._peer, chunk, self._config.bulk_timeout, partial(self._arrived, start))
            end = self._normalize(chunk.part, chunk.offset + len(chunk.data))
            self._in_flight.append(_Call(reply, end, bool(chunk.data), self._clock.seconds()))

    def _give_up_in_flight(self) -> None:
        self._window = 1
        while self._in_flight:
            self._in_flight.pop().reply.addErrback(lambda _failure: None).cancel()

    async def _status(self, call: Deferred[RpcReply]) -> str:
        """Wait for a reply, and take over the position that it names."""
        try:
            reply = await call
        except (CancelledError, StorageError):
            raise
        except NodeRemoved:
            return "stale"
        except ConsensusError:
            return "lost"
        if not isinstance(reply, SnapshotChunkReply):
            return "lost"
        if reply.status in ("busy", "full"):
            self._driver.progressed(self._peer, None)
        if reply.status == "restart":
            if not self._announced:
                return "lost"  # the manifest was sent just now
            self._announced = False
        if reply.status == "full":
            self._announced = False  # the peer checks its disk space at each announcement
        if reply.status == "continue":
            self._position = self._normalize(reply.part, reply.offset)
            self._arrived(self._position, 0)
            if not self._announced:
                self._announced = True
                self._log_start()
        return reply.status

    def _arrived(self, start: tuple[int, int], size: int) -> None:
        """Record that ``size`` bytes of the chunk at ``start`` have arrived. Only the oldest chunk is progress."""
        if start == self._position:
            part, offset = start
            self._driver.progressed(self._peer, (self._last.index, sum(self._sizes[:part]) + offset + size))

    def _log_start(self) -> None:
        """Log what is sent, and how much of it the peer already has from an interrupted transfer."""
        part, offset = self._position
        self._log.info(
            "sending node {peer} the snapshot at {position}: {size:,} bytes, of which it has {there:,}",
            peer=self._peer,
            position=str(self._last),
            size=sum(self._sizes),
            there=sum(self._sizes[:part]) + offset,
        )

    def _normalize(self, part: int, offset: int) -> tuple[int, int]:
        while part < len(self._sizes) and offset >= self._sizes[part]:
            part = part + 1
            offset = 0
        return part, offset

    async def _chunk(self, part: int, offset: int) -> SnapshotChunk:
        if not self._announced:
            return SnapshotChunk(
                self._term, self._last, self._digest, self._manifest, 0, 0, b"", False, self._is_needed()
            )
        if part >= len(self._sizes):
            return SnapshotChunk(self._term, self._last, self._digest, b"", part, offset, b"", True)
        data = b"" if self._must_ask else await self._reader.read(part, offset, self._config.snapshot_chunk_bytes)
        return SnapshotChunk(self._term, self._last, self._digest, b"", part, offset, data, False)


class _Early(NamedTuple):
    """A chunk that waits until those before it are written."""

    sender: int
    chunk: SnapshotChunk
    reply: Deferred[SnapshotChunkReply]


class SnapshotReceiver(Part):
    """Receives and installs leaders' snapshots, one at a time. A newer leader's has priority (H-64, J-85)."""

    def __init__(
        self,
        node: NodeContext,
        core: RaftCore,
        driver: Driver,
        store: IStateMachineStore,
        applied: AppliedState,
        applier: Applier,
        builder: SnapshotBuilder,
        space: DiskSpaceMonitor,
    ) -> None:
        super().__init__(node)
        self._core = core
        self._driver = driver
        self._store = store
        self._applied = applied
        self._applier = applier
        self._builder = builder
        self._space = space
        self._key: tuple[int, LogId, bytes] | None = None
        self._needed = False
        self._announced_at = 0.0
        self._received_at = 0.0
        self._logged_position: LogId | None = None
        self._receiver: ISnapshotReceiver | None = None
        self._writing = False
        self._installing: Deferred[None] | None = None
        self._early: list[_Early] = []
        self._early_timer: Timer | None = None

    @property
    def installing(self) -> bool:
        """Whether a snapshot is being installed."""
        return self._installing is not None

    def under_way(self) -> str:
        """Return how much of a needed snapshot has arrived, as human-readable text; empty if there is no transfer."""
        if self._receiver is None or self._key is None or self._key[1].index <= self._core.last.index:
            return ""
        if self._clock.seconds() - self._received_at > self._config.effective_snapshot_timeout:
            return ""
        size = self._receiver.manifest.size
        return f"it has received {100 - 100 * self._remaining_bytes() // max(1, size)} % of a snapshot from the leader"

    def waits_for_room(self) -> int:
        """Return the missing bytes of a snapshot that waits for disk space; 0 if none waits.

        A snapshot counts only if this node needs it to get further entries.
        """
        return self._remaining_bytes() if self._lacks_room() else 0

    def _lacks_room(self) -> bool:
        return (
            self._key is not None
            and self._needed
            and self._key[1].index > self._core.last.index
            and self._clock.seconds() < self._announced_at + _ANNOUNCED_FOR
            and not self._fits()
        )

    def _fits(self) -> bool:
        """Return whether the rest of the snapshot fits on the disk, as far as is known (A-26)."""
        return self._space.room_for_snapshot() >= self._remaining_bytes()

    def _remaining_bytes(self) -> int:
        """Return how many bytes of the current snapshot have not arrived yet."""
        if self._receiver is None:
            return 0
        part, offset = self._receiver.position
        return sum(size for size, _ in self._receiver.manifest.parts[part:]) - offset

    def chunk(self, sender: int, chunk: SnapshotChunk) -> Deferred[SnapshotChunkReply]:
        """Handle one chunk of a transfer; see :class:`~zlayer_consensus.network.SnapshotChunkReply`."""
        config = self._config
        # Twice the sender's limits, because chunks that it has given up may still be here.
        if (
            self._is_early(chunk)
            and len(self._early) < 2 * config.effective_inflight_appends
            and sum(len(each.chunk.data) for each in self._early) + len(chunk.data) <= 2 * config.max_inflight_bytes
        ):
            early = _Early(sender, chunk, Deferred())
            self._early.append(early)
            if self._early_timer is None:
                self._release_in(0)
            return early.reply
        return self._offer(sender, chunk).addBoth(self._handled)

    def _is_early(self, chunk: SnapshotChunk) -> bool:
        """Return whether a chunk belongs to the current transfer, but cannot be written yet."""
        if not chunk.data or self._receiver is None or (chunk.term, chunk.last, chunk.digest) != self._key:
            return False
        return self._writing or (chunk.part, chunk.offset) > self._receiver.position

    def _handled(self, result: Any) -> Any:
        self._release_in(0)
        return result

    def _release_in(self, seconds: float) -> None:
        """Schedule the next of the waiting chunks. After any delay but 0, none of them waits any longer."""
        if self._early_timer is not None:
            self._early_timer.cancel()
        release = self._release_all if seconds else self._release_next
        self._early_timer = self._clock.callLater(seconds, release) if self._early else None

    def _release_next(self) -> None:
        self._early_timer = None
        at = next((at for at, each in enumerate(self._early) if not self._is_early(each.chunk)), None)
        early = None if at is None else self._early.pop(at)
        self._release_in(self._config.bulk_timeout / 2)  # so that the sender gets replies before its timeout
        if early is not None:
            _ = self._offer(early.sender, early.chunk).addBoth(self._handled).chainDeferred(early.reply)

    def _release_all(self) -> None:
        waiting = self._early
        self._early = []
        self._early_timer = None
        for early in waiting:
            _ = self._offer(early.sender, early.chunk).chainDeferred(early.reply)

    def _offer(self, sender: int, chunk: SnapshotChunk) -> Deferred[SnapshotChunkReply]:
        verdict: Deferred[str] = Deferred()
        self._driver.snapshot_offered(verdict, sender, chunk.term, chunk.last)
        return verdict.addCallback(self._on_verdict, chunk)

    def _on_verdict(self, verdict: str, chunk: SnapshotChunk) -> Any:
        if self._installing is not None:
            return self._reply("busy")
        if verdict == "covered":
            self._forget(chunk)
            return self._reply("installed")
        if verdict != "accept":
            return self._reply(verdict)
        return Deferred.fromCoroutine(self._take(chunk))

    def _reply(self, status: str) -> SnapshotChunkReply:
        part, offset = self._receiver.position if self._receiver is not None else (0, 0)
        return SnapshotChunkReply(self._core.term, status, part, offset)

    def _forget(self, chunk: SnapshotChunk) -> None:
        """Drop a transfer whose entries have arrived in another way."""
        if self._receiver is not None and not self._writing and self._key is not None and self._key[1] <= chunk.last:
            _ = self._drop().addErrback(self._failed)

    async def _take(self, chunk: SnapshotChunk) -> SnapshotChunkReply:
        key = (chunk.term, chunk.last, chunk.digest)
        if self._writing:
            return self._reply("busy")
        self._writing = True
        self._received_at = self._clock.seconds()
        try:
            if chunk.manifest:
                await self._announced(key, chunk)
                if not self._fits():
                    self._wait_for_room(chunk.last)
                    return self._reply("full")
            elif key != self._key or self._receiver is None:
                return self._reply("restart")
            receiver = self._receiver
            assert receiver is not None
            if chunk.data and receiver.position == (chunk.part, chunk.offset):
                await self._write(receiver, chunk)
                if self._receiver is None:
                    return self._reply("full")
        finally:
            self._writing = False
        self._lifecycle.check_running()  # an installation must not start while the stores are being closed
        if self._receiver is None or not self._receiver.complete:
            return self._reply("continue")
        self._installing = self._lifecycle.in_own_context(Deferred.fromCoroutine, self._install(self._receiver))
        _ = self._installing.addBoth(self._installed)
        return self._reply("busy")

    async def _announced(self, key: tuple[int, LogId, bytes], chunk: SnapshotChunk) -> None:
        if sha256(chunk.manifest).digest() != chunk.digest:
            raise InvalidMessage("snapshot: the digest is not that of the manifest")
        try:
            manifest = decode_manifest(chunk.manifest)
        except ValueError as error:
            raise InvalidMessage(f"snapshot: {error}") from error
        if manifest.point.last != chunk.last:
            raise InvalidMessage(f"snapshot: the manifest is for {manifest.point.last}, the message for {chunk.last}")
        if self._receiver is not None and key[1:] != (self._key or key)[1:]:
            await self._drop()
            self._lifecycle.check_running()
        self._receiver = self._store.receiver(manifest)
        self._key = key
        self._needed, self._announced_at = chunk.needed, self._clock.seconds()

    def _wait_for_room(self, position: LogId) -> None:
        """Log that the snapshot at ``position`` does not fit. If it is needed, the disk counts as full until then."""
        if position != self._logged_position:
            self._logged_position = position
            self._log.error(
                "A leader's snapshot waits for disk space: it needs {needed:,} more bytes, and {free:,} are free",
                needed=self._remaining_bytes(),
                free=self._space.room_for_snapshot(),
            )
        if self._lacks_room() and not self._space.full:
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
        receiver = self._receiver
        self._receiver = None
        self._key = None
        return receiver.abort() if receiver is not None else succeed(None)

    # Installing.

    async def _install(self, receiver: ISnapshotReceiver) -> None:
        self._receiver = self._key = None
        await self._lifecycle.sleep(0)  # a step of the core may be in progress
        self._builder.abandon()
        try:
            manifest = await receiver.publish()
        except StorageFull as error:
            self._log.error("A leader's snapshot was not kept: {error}", error=error)
            self._space.check()
            await receiver.abort()
            return
        except ValueError as error:
            self._log.error("A leader's snapshot has to be sent again: {error}", error=error)
            await receiver.abort()
            return
        point = manifest.point
        self._applier.disable()  # from here on, the log that it reads may be removed
        if not self._core.needs_install(point):
            self._applier.enable()
            if self._applied.index <= point.last.index:
                self._space.snapshot_ended(self._applied.bytes)
            self._driver.snapshot_installed(point)
            return
        self._builder.abandon()  # a request may have started another one while this one was published
        self._driver.snapshot_installed(point)
        await self._applier.load()
        self._space.snapshot_ended(self._applied.bytes)
        self._builder.count_anew()
        self._applier.restored()
        await self._driver.until_durable(point.last.index)
        self._log.info("installed the leader's snapshot at {position}", position=str(point.last))

    def _installed(self, result: Any) -> None:
        self._installing = None
        error = getattr(result, "value", None)
        if error is not None and not isinstance(error, CancelledError):
            self._failed(result)

    def _failed(self, failure: Any) -> None:
        if not isinstance(failure.value, ConsensusError):  # else the line that says why the node stops is enough
            self._log.failure("Installing a snapshot failed", failure)
        self._lifecycle.fail(failure.value)

    def stop(self) -> None:
        """Cancel the installation of a snapshot, if one is running, and refuse the chunks that wait."""
        waiting = self._early
        self._early = []
        for early in waiting:
            early.reply.errback(NodeStopped(self._lifecycle.cause))
        if self._installing is not None:
            self._installing.cancel()
