"""Sends snapshots: in resumable chunks, without holding a whole snapshot in memory (§7).

A snapshot consists of *parts*, and its *manifest* lists their sizes and digests. A transfer begins with an
*announcement*, a chunk that carries the manifest and no data. Each reply names the *position* from which the receiver
wants the data, as the number of a part and an offset in it. See ``SnapshotChunkReply`` for the statuses of a reply.
"""

from __future__ import annotations

from collections import deque
from functools import partial
from hashlib import sha256
from typing import NamedTuple

from twisted.internet.defer import CancelledError, Deferred

from ..._util.backoff import backoff
from ...errors import ConsensusError, NodeRemoved, NodeStopped, StorageError
from ...network import RpcReply, SnapshotChunk, SnapshotChunkReply
from ...raft import LogId, RaftCore, SendSnapshot
from ...storage import ISnapshotReader, IStateMachineStore, encode_manifest
from .._base._context import NodeContext, Part
from .._driver import Driver
from .._members._peers import Peers

_BACK_OFF_FROM = 0.1
_BACK_OFF_TO = 2.0
_NOT_STARTED = (-1, 0)
"""A position that precedes all real ones, so that an accepted announcement counts as progress."""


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

        task = self._lifecycle.task(self._run(request))
        self._tasks[request.peer] = task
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


class _ChunkInFlight(NamedTuple):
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
    is not accepted, the later chunks in flight are cancelled.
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
        self._in_flight: deque[_ChunkInFlight] = deque()
        self._must_ask_position = False
        """Whether replies were lost, so that the peer may be several chunks ahead of ``_position``. If so, the next
        chunk has no data, and only asks for the peer's position."""
        self._window = 1
        """How many chunks may be in flight now."""
        config = node.config
        chunks_in_flight = config.max_inflight_bytes // config.snapshot_chunk_bytes
        self._max_window = max(1, min(config.effective_inflight_appends, chunks_in_flight))

    def close(self) -> None:
        """Release the snapshot, and give up the chunks in flight."""
        self._give_up_in_flight()
        self._reader.close()

    async def run(self) -> LogId | None:
        """Send the snapshot; return its position when the peer has it, or None if the transfer has failed."""
        furthest = _NOT_STARTED
        progress_at = self._clock.seconds()
        delays = backoff(_BACK_OFF_FROM, _BACK_OFF_TO)
        while self._leads_peer():
            before = self._position if self._announced else _NOT_STARTED
            status = await self._exchange()
            now = self._clock.seconds()
            if status == "installed":
                return self._last
            if status == "stale" or (status == "full" and self._superseded()):
                return None
            if status == "restart":
                furthest = _NOT_STARTED
                continue

            # After a damaged part, the peer goes back to the start of that part. Sending it again needs no pause. But
            # only a new furthest position counts as progress, because the part may be damaged every time.
            moved = status == "continue" and self._position > before
            if status == "continue" and self._position > furthest:
                furthest = self._position
                progress_at = now
                delays = backoff(_BACK_OFF_FROM, _BACK_OFF_TO)
            elif now - progress_at >= self._config.effective_snapshot_timeout:
                self._log.warn("The snapshot for node {peer} makes no progress; the transfer ends", peer=self._peer)
                return None
            if not moved:
                # A leader that needs this peer steps down if it sees no progress for some election timeouts.
                pause = min(next(delays), self._config.election_timeout_max)
                await self._lifecycle.sleep(pause)
        return None

    def _leads_peer(self) -> bool:
        """Return whether this node still leads in the term of the transfer, and still replicates to the peer."""
        return self._core.term == self._term and self._peer in self._core.progress()

    def _is_needed(self) -> bool:
        """Return whether the peer needs entries that this node has purged.

        That is not always so: a peer with a full disk is offered snapshots even if it could catch up from the log.
        """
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
        status = await self._wait_for_status(call.reply)
        if status != "lost":
            self._must_ask_position = False
        elif self._in_flight:
            self._must_ask_position = True

        was_accepted = status == "continue" and call.has_data and self._position == call.end
        if was_accepted:
            is_quick = self._clock.seconds() - call.sent_at < self._config.bulk_timeout / 8
            if is_quick:
                self._window = min(self._window + 1, self._max_window)
            else:
                self._window = max(1, self._window - 1)
            return status

        was_declined = status in ("busy", "continue", "full") and self._position < call.end
        if was_declined and self._in_flight:
            # The peer cannot keep so many chunks: it has lower limits, or no room.
            self._max_window = max(1, self._window // 2)
        self._give_up_in_flight()
        return status

    async def _fill_window(self) -> None:
        while len(self._in_flight) < self._window:
            if self._in_flight:
                start = self._in_flight[-1].end
                if start[0] >= len(self._sizes):
                    return  # all data is in flight
            else:
                start = self._position

            chunk = await self._chunk(*start)
            reply = self._peers.call(self._peer, chunk, self._config.bulk_timeout, partial(self._arrived, start))
            end = self._normalize(chunk.part, chunk.offset + len(chunk.data))
            self._in_flight.append(_ChunkInFlight(reply, end, bool(chunk.data), self._clock.seconds()))

    def _give_up_in_flight(self) -> None:
        self._window = 1
        while self._in_flight:
            reply = self._in_flight.pop().reply
            _ = reply.addErrback(lambda _failure: None)
            reply.cancel()

    async def _wait_for_status(self, call: Deferred[RpcReply]) -> str:
        """Wait for a reply, and adopt the position that it names; return its status, or ``lost`` if there is none."""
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
                return "lost"  # the manifest was sent just now, so sending it again at once would not help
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
        """Record that ``size`` bytes of the chunk at ``start`` have arrived.

        Only the oldest chunk in flight counts as progress.
        """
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
        """Return the same position, but move one at the end of a part to the start of the next part that has data."""
        while part < len(self._sizes) and offset >= self._sizes[part]:
            part += 1
            offset = 0
        return part, offset

    async def _chunk(self, part: int, offset: int) -> SnapshotChunk:
        """Return the next message: the announcement, the chunk at a position, or the mark for the end of the data."""
        if not self._announced:
            return SnapshotChunk(
                self._term, self._last, self._digest, self._manifest, 0, 0, b"", False, self._is_needed()
            )
        if part >= len(self._sizes):
            return SnapshotChunk(self._term, self._last, self._digest, b"", part, offset, b"", True)
        if self._must_ask_position:
            data = b""
        else:
            data = await self._reader.read(part, offset, self._config.snapshot_chunk_bytes)
        return SnapshotChunk(self._term, self._last, self._digest, b"", part, offset, data, False)
