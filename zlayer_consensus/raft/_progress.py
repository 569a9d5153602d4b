"""The state that a member has only while it leads, mainly its view of each peer.

A peer is *probed* with single appends until one matches. Then entries are *replicated* with several appends in flight.
If it needs purged entries, it gets a *snapshot*. (These are etcd's progress states; H-32.)
"""

from __future__ import annotations

import enum
import math
from collections import deque
from dataclasses import dataclass, field

from ._effects import Token
from ._messages import HeartbeatReply, HeartbeatRequest
from ._thrifty_replication import Burst
from ._types import FeatureLevels, LogId

NO_LIMIT = 1 << 30


class ProgressState(enum.Enum):
    """How a peer is being brought up to date."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Progress:
    """One peer as its leader sees it. The other modules read the fields, and change them only through the methods.

    ``match_index`` never falls (H-23), except in :meth:`distrust`. ``next_index`` is above it, except after
    :meth:`entries_purged`, when the peer is about to get a snapshot. The appends in flight belong to the current
    ``stream``, and each change of state other than from probing to replicating starts a new one.
    """

    next_index: int
    last_ack: float
    match_index: int = 0
    state: ProgressState = ProgressState.PROBE
    stream: int = 0
    seq: int = 0
    inflight: deque[tuple[int, int]] = field(default_factory=deque)
    """``(seq, bytes)`` of the appends in flight."""
    inflight_bytes: int = 0
    last_append: float = 0.0
    """When the last append was sent."""
    batch_bytes: int = NO_LIMIT
    """A limit for the next append. It shrinks when one is lost, and grows again with each that arrives."""
    arrived: tuple[int, int] = (0, 0)
    """``(index, bytes)``: how much the peer has received of the append after, or the snapshot at, this index."""
    progressed_at: float = -math.inf
    """When the peer last confirmed new bytes, or was seen waiting for a disk."""
    last_client: float = -math.inf
    """When the peer last forwarded a proposal or requested a read index for one of its clients."""
    reading: bool = False
    """Whether entries for the peer are being read from the store."""
    paused: bool = False
    """Whether an append got no reply. No more appends are sent until the peer replies to any message (J-33)."""
    owes_append: bool = False
    """Whether to send an append even without entries, because the peer's commit index lags behind."""
    missed: bool = False
    """Whether the last message to the peer got no reply."""
    levels: FeatureLevels | None = None
    """The feature levels that the peer has reported; None after a heartbeat without a reply, because another version
    may have been started since."""
    schema_id: bytes = b""
    heartbeats: int = 0
    """Heartbeats in flight, at most two."""
    owes_round: bool = False
    """Whether to send a newer heartbeat round after the next reply."""
    round_acked: int = 0
    match_round: int = 0
    """The newest heartbeat round when ``match_index`` last grew. Only later rounds can reveal a lost log (H-29)."""
    commit_sent: int = 0
    departs_at: float = math.inf
    """The latest time at which the leader forgets this peer. It is set when the peer's removal is committed."""
    pinned: int = 0
    """The index of the snapshot that the peer is sent, after which the leader keeps its log for the peer.

    It is set when the transfer starts, and is 0 again once the peer has caught up.
    """
    alarmed: bool = False
    """Whether the peer lost acknowledged entries, which excludes it from quorums."""
    full: bool = False
    """Whether the peer's disk is full, so that it gets entries only if no majority has space (S-10)."""

    # -- states

    def become_probe(self, next_index: int, *, paused: bool = False) -> None:
        """Probe from ``next_index`` on, in a new stream. Replies to earlier appends no longer change the state.

        :param paused: whether to wait with the first probe until the peer replies to any message.
        """
        self.state = ProgressState.PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.stream += 1
        self.seq = 0
        self.inflight.clear()
        self.inflight_bytes = 0
        self.reading = False
        if paused:
            self.paused = True

    def become_replicate(self) -> None:
        """Send entries without waiting for replies, since a probe has matched."""
        assert self.state is ProgressState.PROBE
        self.state = ProgressState.REPLICATE
        self.next_index = self.match_index + 1

    def become_snapshot(self, index: int) -> None:
        """Send no appends until the snapshot that ends at ``index`` has been sent, or has failed."""
        self.become_probe(self.next_index)
        self.state = ProgressState.SNAPSHOT
        self.pinned = index

    def unpin(self) -> None:
        """Keep no more log for the peer, because it has caught up, or the transfer has failed."""
        self.pinned = 0

    def distrust(self, last_index: int) -> None:
        """Forget what the peer has acknowledged, and exclude it from quorums for the rest of the term."""
        self.alarmed = True
        self.match_index = 0
        self.become_probe(last_index + 1)

    # -- appends and snapshots

    def append_sent(self, now: float, last_index: int, size: int, commit_index: int) -> None:
        """Record an append of ``size`` bytes that ends at ``last_index``. A probe does not advance ``next_index``."""
        self.inflight.append((self.seq, size))
        self.inflight_bytes += size
        self.seq += 1
        self.owes_append = False
        self.last_append = now
        self.commit_sent = max(self.commit_sent, min(commit_index, last_index))
        if self.state is ProgressState.REPLICATE:
            self.next_index = last_index + 1

    def append_answered(self, seq: int) -> None:
        """Remove an append from those in flight. Replies may arrive out of order."""
        for at, (sent, size) in enumerate(self.inflight):
            if sent == seq:
                del self.inflight[at]
                self.inflight_bytes -= size
                return

    def append_lost(self, size: int) -> None:
        """Probe again once the peer responds, with at most half of the ``size`` bytes that got no reply."""
        if self.state is ProgressState.PROBE:
            # A probe is repeated at the same position, since a new leader does not know the match index yet.
            self.become_probe(self.next_index, paused=True)
        else:
            self.become_probe(self.match_index + 1, paused=True)

        self.missed = True
        if size:
            self.batch_bytes = max(1, size // 2)

    def matched(self, now: float, index: int, newest_round: int) -> None:
        """Record that the peer has the leader's log up to ``index`` on its disk. A late reply changes nothing."""
        if index > self.match_index:
            self.match_index = index
            self.match_round = newest_round
            self.next_index = max(self.next_index, index + 1)
            self.progressed_at = now
            self.batch_bytes = min(2 * self.batch_bytes, NO_LIMIT)

    def bytes_arrived(self, now: float, arrived: tuple[int, int] | None) -> None:
        """Record that a part of an append or a snapshot has arrived; see :meth:`RaftCore.progressed`."""
        if arrived is not None:
            index, size = arrived
            known_index, known_size = self.arrived
            follows_other_appends = self.state is ProgressState.REPLICATE and index > self.match_index
            was_confirmed_before = index == known_index and size <= known_size
            if follows_other_appends or was_confirmed_before:
                return
            self.arrived = arrived
        self.progressed_at = now

    def read_started(self) -> None:
        """Send no appends until the store has read the entries from ``next_index`` on."""
        self.reading = True

    def read_ended(self) -> None:
        """Record that the store has read the entries, or found them purged."""
        self.reading = False

    def entries_purged(self, purged_index: int) -> None:
        """Go back to a purged entry, so that the peer gets a snapshot next."""
        self.next_index = min(self.next_index, purged_index)

    def disk_full(self) -> None:
        """Record that the peer has refused entries for lack of space. This holds until a heartbeat says otherwise."""
        self.full = True

    # -- contact

    def replied(self, now: float) -> None:
        """Record that the peer has replied to any message of this term."""
        self.last_ack = now
        self.missed = False
        self.paused = False

    def removal_committed(self, departs_at: float) -> None:
        """Record when this removed peer is dropped at the latest. An earlier time stays."""
        self.departs_at = min(self.departs_at, departs_at)

    def served_client(self, now: float) -> None:
        """Record that the peer has forwarded a proposal, or requested a read index."""
        self.last_client = now

    def start_heartbeat(self, commit: int) -> bool:
        """Return whether a heartbeat may be sent now, and record it if so. Otherwise it is due after the next reply."""
        self.owes_round = self.heartbeats >= 2
        if self.owes_round:
            return False
        self.heartbeats += 1
        self.commit_sent = max(self.commit_sent, commit)
        return True

    def heartbeat_answered(self, now: float, request: HeartbeatRequest, reply: HeartbeatReply) -> None:
        """Record what a peer says about itself in the reply to a heartbeat. A reply of another term says nothing."""
        self.heartbeats = max(0, self.heartbeats - 1)
        if reply.term != request.term:
            return

        self.replied(now)
        self.levels = reply.levels
        self.schema_id = reply.schema_id
        self.full = reply.full
        if reply.writing or reply.full:
            self.progressed_at = now
        if reply.round == request.round:
            self.round_acked = max(self.round_acked, reply.round)
        if reply.commit < min(request.commit, self.match_index):
            self.owes_append = True

    def heartbeat_lost(self) -> None:
        """Record that a heartbeat got no reply. The peer may come back as another version."""
        self.heartbeats = max(0, self.heartbeats - 1)
        self.owes_round = False
        self.missed = True
        self.levels = None


@dataclass(frozen=True, slots=True)
class PeerProgress:
    """A copy of a peer's progress. ``lag`` is in entries, ``last_contact`` is a time of the core's clock."""

    match_index: int
    next_index: int
    state: str
    lag: int
    last_contact: float
    alarmed: bool
    full: bool = False


@dataclass(frozen=True, slots=True)
class PendingRead:
    """A read that waits for a quorum. ``remote_context`` is set if it came from a follower."""

    token: Token
    remote_context: int | None = None


@dataclass(frozen=True, slots=True)
class ReadRound:
    """Reads that may be served at ``index`` once a quorum has acknowledged the heartbeat round ``number``."""

    number: int
    index: int
    reads: tuple[PendingRead, ...]


@dataclass(slots=True)
class PendingChange:
    """The membership change in progress. ``index`` is that of its newest configuration entry."""

    token: Token
    index: int


@dataclass(slots=True)
class Transfer:
    """The leadership transfer in progress (dissertation §3.10). ``sent`` is whether TimeoutNow has been sent."""

    target: int
    deadline: float
    tokens: list[Token]
    sent: bool = False


@dataclass(slots=True)
class LeaderState:
    """The state that exists only while this member leads.

    :param first_index: index of the no-op of this term; once it is committed the leader is *ready*.
    :param first_elapsed_ms: the cluster time of the last entry before this term.
    :param counted_at: when the cluster time was last advanced.
    :param confirmed_at: when a majority last confirmed this leader, by its votes or by a heartbeat round.
    :param committed_at: the last time at which the commit index had advanced, or no entry was uncommitted.
    :param round: number of the newest heartbeat round.
    """

    first_index: int
    heartbeat_due: float
    first_elapsed_ms: int
    counted_at: float
    confirmed_at: float
    committed_at: float
    counted: float = 0.0
    """Seconds of cluster time in this term."""
    peers: dict[int, Progress] = field(default_factory=dict)
    departing: dict[int, LogId] = field(default_factory=dict)
    """The removed peers that have yet to learn of their removal, with the position of the entry that removes each."""
    full_members: tuple[int, ...] = ()
    """The voters whose full disks keep the leader from accepting ordinary entries; empty if it accepts them."""
    ready: bool = False
    round: int = 0
    commit_notice_due: float = math.inf
    """When to send a heartbeat to the peers that have not been sent the newest commit index."""
    appended_at: float = 0.0
    """When the last entry was appended."""
    commit_burst: Burst = field(default_factory=Burst)
    round_burst: Burst = field(default_factory=Burst)
    waiting_reads: list[PendingRead] = field(default_factory=list)
    """Reads that still need a heartbeat round."""
    open_reads: deque[ReadRound] = field(default_factory=deque)
    """Reads whose heartbeat round is in progress, oldest first."""
    change: PendingChange | None = None
    transfer: Transfer | None = None
    comparison_needed_after: int | None = None
    """While the feature levels wait for a comparison of the members' states: the last index when the wait started."""
    hand_over_at: float = 0.0
    """When a leader with a full disk may next try to transfer its leadership."""
    confirmed: int = 0
    """The newest heartbeat round that a majority has acknowledged."""
