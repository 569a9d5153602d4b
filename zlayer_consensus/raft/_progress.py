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
from ._thrifty_replication import Streak
from ._types import FeatureLevels, LogId

NO_LIMIT = 1 << 30


class ProgressState(enum.Enum):
    """How a peer is being brought up to date."""

    PROBE = "probe"
    REPLICATE = "replicate"
    SNAPSHOT = "snapshot"


@dataclass(slots=True)
class Progress:
    """One peer as its leader sees it. Invariant: 0 <= match_index < next_index; ``match_index`` only grows (H-23)."""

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
    """Whether an append got no reply. Nothing more is appended until the peer replies to any message (J-33)."""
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
    pinned: int = 0
    """While a snapshot is sent: its index, after which the log must not be purged."""
    alarmed: bool = False
    """Whether the peer lost acknowledged entries, which excludes it from quorums."""
    full: bool = False
    """Whether the peer's disk is full, so that it gets entries only if no majority has space (S-10)."""

    def heard(self, now: float) -> None:
        """Record that the peer answered in this term."""
        self.last_ack = now
        self.missed = False
        self.paused = False

    def start_over(self, next_index: int) -> None:
        """Probe from ``next_index`` on, in a new stream. Replies to earlier appends no longer count as progress."""
        self.state = ProgressState.PROBE
        self.next_index = max(next_index, self.match_index + 1)
        self.stream += 1
        self.seq = 0
        self.inflight.clear()
        self.inflight_bytes = 0
        self.reading = False
        self.pinned = 0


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


@dataclass(slots=True)
class PendingRead:
    """A read that waits for a quorum. ``remote_context`` is set if it came from a follower."""

    token: Token
    remote_context: int | None = None


@dataclass(slots=True)
class PendingChange:
    """The membership change in progress. ``index`` is that of its newest configuration entry."""

    token: Token
    index: int


@dataclass(slots=True)
class Transfer:
    """The leadership transfer in progress (dissertation §3.10)."""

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
    full_members: tuple[int, ...] = ()
    """The voters whose full disks keep the leader from accepting ordinary entries; empty if it accepts them."""
    ready: bool = False
    round: int = 0
    commit_notice_due: float = math.inf
    commit_streak: Streak = field(default_factory=Streak)
    round_streak: Streak = field(default_factory=Streak)
    waiting_reads: list[PendingRead] = field(default_factory=list)
    """Reads that still need a heartbeat round."""
    open_reads: deque[tuple[int, int, list[PendingRead]]] = field(default_factory=deque)
    """``(round, read index, reads)`` that wait for a quorum's acknowledgement of that round."""
    change: PendingChange | None = None
    transfer: Transfer | None = None
    rise_waits_since: int | None = None
    """While raising the feature levels waits for a comparison of states: the last index when the wait started."""
    hand_over_at: float = 0.0
    """When a leader with a full disk may next try to transfer its leadership."""
    confirmed: int = 0
    """The newest heartbeat round that a majority has acknowledged."""
