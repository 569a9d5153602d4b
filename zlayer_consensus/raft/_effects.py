"""The output of the core: each input returns one :class:`Effects`, which the driver executes.

The core never returns a message that depends on durable state before that state is durable. It holds the message back,
and returns it from the ``persisted`` call.
"""

from __future__ import annotations

from collections.abc import Hashable
from dataclasses import dataclass
from typing import Any, Literal

from ..errors import ConsensusError, InvariantBroken, VersionTooOld
from ._membership import Membership
from ._messages import Reply as ReplyMessage
from ._messages import Request
from ._types import NO_LOG, Entry, HardState, LogId, Role

_FRESH = HardState()

Token = Hashable
"""Identifies an operation for the driver. The core returns it unchanged with the operation's result."""


@dataclass(frozen=True, slots=True)
class SnapshotPoint:
    """The position ``last`` of a snapshot in the log, with the ``membership`` and the times at that position.

    :param time_ms: the leader's wall clock, in ms since 1970.
    :param elapsed_ms: the cluster time, in ms.
    """

    last: LogId
    membership: Membership
    time_ms: int = 0
    elapsed_ms: int = 0


@dataclass(frozen=True, slots=True)
class RecoveredState:
    """The state that a member recovers from its disk when it starts.

    :param hard_state: term, vote and commit as recovered.
    :param purged: position of the last entry that is no longer in the log (:data:`NO_LOG` if none).
    :param last: position of the last entry (equals ``purged`` if the log is empty).
    :param terms: ``(first index, term)`` of each run of entries with one term, ascending, after ``purged``.
    :param configs: the CONFIG entries after the snapshot (or from the first entry on), ascending.
    :param tail: the newest entries up to ``last``, without a gap, as many as recovery has in memory. A store may
        leave it empty; the core needs at least the last entry, unless the snapshot ends there.
    :param snapshot: the newest snapshot, if there is one.
    :param last_applied: the last index that the state machine has applied; usually the snapshot's.
    """

    hard_state: HardState = _FRESH
    purged: LogId = NO_LOG
    last: LogId = NO_LOG
    terms: tuple[tuple[int, int], ...] = ()
    configs: tuple[Entry, ...] = ()
    tail: tuple[Entry, ...] = ()
    snapshot: SnapshotPoint | None = None
    last_applied: int = 0


@dataclass(frozen=True, slots=True)
class LogWrite:
    """One atomic, ordered change of the log store. The parts take effect in the order of the fields.

    :param reset: discard the whole log, which then starts after this position, where an installed snapshot ends.
    :param truncate_after: remove every entry with a greater index.
    :param entries: append these contiguous entries.
    :param hard_state: replace term, vote and commit.
    """

    reset: LogId | None = None
    truncate_after: int | None = None
    entries: tuple[Entry, ...] = ()
    hard_state: HardState | None = None


@dataclass(frozen=True, slots=True)
class Persist:
    """A write to start now. Writes must become durable in the order of ``seq``.

    When it is durable the driver calls ``core.persisted(seq, last, now)`` with the same ``seq`` and ``last``. A later
    completion covers all earlier ones.

    :param last: position of the log's last entry after this write.
    """

    seq: int
    last: LogId
    write: LogWrite


@dataclass(frozen=True, slots=True)
class Send:
    """Send ``message`` to ``peer`` now, then call either ``response`` or ``send_failed``, exactly once."""

    peer: int
    message: Request


@dataclass(frozen=True, slots=True)
class SendReply:
    """The reply to the inbound request that came with ``token``."""

    token: Token
    message: ReplyMessage


@dataclass(frozen=True, slots=True)
class LogRead:
    """Read entries for a peer from the store, since the core no longer has them in memory; then call ``log_read``.

    Read at least one entry, and as many as ``max_bytes`` and ``last`` allow.
    """

    peer: int
    term: int
    stream: int
    first: int
    last: int
    max_bytes: int


@dataclass(frozen=True, slots=True)
class SendSnapshot:
    """Stream the newest snapshot to ``peer``, then call ``snapshot_sent``. Until then the peer gets only heartbeats.

    :param term: the leader's term. Cancel the transfer when the leader steps down.
    """

    peer: int
    term: int
    stream: int


@dataclass(frozen=True, slots=True)
class Proposed:
    """The batch of a ``propose`` call was appended: its entries have the indexes ``first``, ``first + 1``, …"""

    first: int
    term: int


@dataclass(frozen=True, slots=True)
class ReadReady:
    """The read may be answered once the state machine has applied ``index``."""

    token: Token
    index: int


@dataclass(frozen=True, slots=True)
class Done:
    """The operation with this token is complete; ``value`` is a :class:`LogId` for membership changes."""

    token: Token
    value: Any = None


@dataclass(frozen=True, slots=True)
class Refused:
    """The operation with this token was refused, or its outcome is unknown; ``error`` says which."""

    token: Token
    error: ConsensusError


@dataclass(frozen=True, slots=True)
class StateChange:
    """Role, term, leader or configuration has changed. These are the new values."""

    role: Role
    term: int
    leader_id: int | None
    membership: Membership


StepDownReason = Literal[
    "no_quorum", "disk_stalled", "no_progress", "no_voter", "stands_aside", "newer_term", "transferred", "stopped"
]


@dataclass(frozen=True, slots=True)
class SteppedDown:
    """This member was the leader, and has stepped down.

    :param reason: ``no_quorum``: no majority responded within the longest election timeout. ``disk_stalled``: a write
        took longer than that, while a majority of others made progress. ``no_progress``: heartbeats get replies, but
        entries do not reach them. ``no_voter``: a membership change removed this member's vote. ``stands_aside``: see
        ``RaftCore.stand_aside``. ``newer_term``: another member has a newer term. ``transferred``: leadership was
        transferred. ``stopped``: this member stops.
    :param peer: the member that has the newer term or takes over; otherwise 0.
    """

    reason: StepDownReason
    peer: int = 0


@dataclass(frozen=True, slots=True)
class PeerAlarm:
    """A peer's log lost entries that the peer had acknowledged. It no longer counts towards a quorum."""

    peer: int
    match_index: int
    last_index: int


@dataclass(slots=True)
class Effects:
    """The result of one input. The driver executes the fields in the order listed here.

    :param fatal: stop at once; ignore all other fields.
    :param send: messages to send immediately; everything that they depend on is durable.
    :param replies: replies to inbound requests.
    :param persist: writes to start, in this order. Messages go first, because they take longer to arrive.
    :param log_reads: entries to read for lagging peers.
    :param snapshots: snapshot transfers to start.
    :param commit_index: if set, the new commit index: entries up to it may be applied, in order.
    :param committed_membership: if set, the committed configuration, which may have changed.
    :param purge: if set, the log may be purged up to this position.
    :param proposed: the result of ``propose``.
    :param reads: reads that may be answered.
    :param done: membership changes and leadership transfers that are complete.
    :param refused: reads, changes, transfers and proposals that failed.
    :param change: set if role, term, leader or configuration changed.
    :param stepped_down: set if this member is no longer the leader.
    :param alarms: peers that lost acknowledged entries.
    :param removed: this member is no longer in the committed configuration.
    """

    fatal: InvariantBroken | VersionTooOld | None = None
    send: tuple[Send, ...] = ()
    replies: tuple[SendReply, ...] = ()
    persist: tuple[Persist, ...] = ()
    log_reads: tuple[LogRead, ...] = ()
    snapshots: tuple[SendSnapshot, ...] = ()
    commit_index: int | None = None
    committed_membership: Membership | None = None
    purge: LogId | None = None
    proposed: Proposed | None = None
    reads: tuple[ReadReady, ...] = ()
    done: tuple[Done, ...] = ()
    refused: tuple[Refused, ...] = ()
    change: StateChange | None = None
    stepped_down: SteppedDown | None = None
    alarms: tuple[PeerAlarm, ...] = ()
    removed: bool = False
