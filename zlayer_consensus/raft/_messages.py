"""The messages between members, as immutable values. The network encodes them.

Every request gets exactly one reply. Replies repeat the identifiers of their request, since a reply may arrive after
the requester's term, campaign or stream has changed.
"""

from __future__ import annotations

from msgspec import Struct

from .._encoding.validation import U64
from ._types import FIRST_LEVELS, ElectedTerm, Entry, FeatureLevels, Index, Position, SchemaId, Term


class Message(Struct, frozen=True):
    """A request or a reply. Its fields are sent in the order of their declaration.

    The receiver checks each field against its annotation, and then calls :meth:`check`. Creating a message checks
    nothing.
    """

    def check(self) -> None:
        """Check that the fields are consistent with each other.

        :raises ValueError: if they are not. The error's text begins with the name of a field.
        """


class VoteRequest(Message, frozen=True):
    """RequestVote (§5.2), or its dry run (dissertation §9.6) with ``pre_vote``.

    :param term: the term of the election; with ``pre_vote``, the term that the candidate would use.
    :param last: the candidate's last log position.
    :param campaign: the candidate's number for this attempt, which the reply repeats.
    :param transfer: whether the leader itself asked for this election; voters then grant votes even though the
        leader is alive.
    """

    term: ElectedTerm
    last: Position
    campaign: U64
    pre_vote: bool = False
    transfer: bool = False

    def check(self) -> None:
        if self.last.term > self.term:
            raise ValueError("last: must not be of a later term than the message")


class VoteReply(Message, frozen=True):
    """``term`` is the voter's own term, whether or not it grants the vote."""

    term: Term
    campaign: U64
    pre_vote: bool
    granted: bool


class HeartbeatRequest(Message, frozen=True):
    """Asserts leadership, and confirms it for reads. It never carries entries, so that large appends cannot delay it.

    :param commit: the commit index, but at most the receiver's match index, so that the receiver need not check its
        log.
    :param round: the number of the leader's heartbeat round, which the reply repeats.
    :param distrusted: whether the receiver is excluded from quorums because its log lost acknowledged entries.
    """

    term: ElectedTerm
    commit: Index
    round: U64
    distrusted: bool = False


class HeartbeatReply(Message, frozen=True):
    """The state of the receiver's log.

    :param last_index: its last durable index. If it is below the known match index, the log lost acknowledged entries.
    :param commit: its commit index, which shows the leader whether it needs a newer one.
    :param full: whether its disk is full, so that it only accepts entries with ``reserve``.
    :param levels: the feature levels that it understands, or is willing to work at.
    :param writing: whether it is waiting for its disk, so that the leader does not blame the link.
    :param schema_id: identifies the types of its application.
    """

    term: Term
    round: U64
    last_index: Index
    commit: Index
    full: bool = False
    levels: FeatureLevels = FIRST_LEVELS
    writing: bool = False
    schema_id: SchemaId = b""


class AppendRequest(Message, frozen=True):
    """AppendEntries (§5.3).

    :param stream: a number that increases whenever the leader restarts replication to this peer.
    :param seq: 0, 1, 2 … within the stream; the receiver processes appends in this order.
    :param prev: the position before the first entry.
    :param commit: the leader's commit index.
    :param reserve: whether a receiver whose disk is full must store the entries in its reserve, because no majority has
        space.
    """

    term: ElectedTerm
    stream: U64
    seq: U64
    prev: Position
    entries: tuple[Entry, ...]
    commit: Index
    reserve: bool = False

    def check(self) -> None:
        if self.prev.term > self.term:
            raise ValueError("prev: must not be of a later term than the message")


class AppendReply(Message, frozen=True):
    """On success, the log is durable and equals the leader's up to ``match``. Otherwise ``conflict`` is a hint.

    :param match: on success the last index that this request verified, which is durable; otherwise 0.
    :param conflict: on failure a position in the receiver's log, at or before which the logs may agree. The leader
        limits it to a plausible range.
    :param last_index: the receiver's last index.
    :param full: whether the entries were refused because the disk is full; then only the term is valid.
    """

    term: Term
    stream: U64
    seq: U64
    success: bool
    match: Index
    conflict: Position
    last_index: Index
    full: bool = False

    def check(self) -> None:
        if self.match and not self.success:
            raise ValueError("match: must be 0 without success")


class TimeoutNowRequest(Message, frozen=True):
    """Asks the receiver to start an election immediately (dissertation §3.10)."""

    term: ElectedTerm


class TimeoutNowReply(Message, frozen=True):
    """``term`` is the receiver's term when the request arrived."""

    term: Term


class ReadIndexRequest(Message, frozen=True):
    """A follower asks for a read index (dissertation §6.4).

    :param context: identifies the request, and is never used twice.
    :param last_index: the sender's last durable index.
    :param lazy: whether to wait for the next regular heartbeats; otherwise the leader sends some immediately.
    """

    term: Term
    context: U64
    last_index: Index = 0
    lazy: bool = False


class ReadIndexReply(Message, frozen=True):
    """``index`` is 0 if the receiver does not lead, or stepped down meanwhile."""

    term: Term
    context: U64
    index: Index


Request = VoteRequest | HeartbeatRequest | AppendRequest | TimeoutNowRequest | ReadIndexRequest
"""Any request that one core sends to another."""
Reply = VoteReply | HeartbeatReply | AppendReply | TimeoutNowReply | ReadIndexReply
"""Any reply that one core sends to another."""
