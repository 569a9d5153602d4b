"""The metrics of a node."""

from __future__ import annotations

from collections.abc import Mapping
from dataclasses import dataclass, field

from .._histogram import Histogram
from ..raft import FIRST_LEVELS, NO_LOG, FeatureLevels, LogId, Membership


@dataclass(frozen=True, slots=True)
class LoopMetrics:
    """Event loop lag. Times are in seconds.

    If something blocks the loop, the measured delay is at most the true one, and at least that minus ``interval``, or
    minus 250 ms if the loop was idle before.

    :param interval: the time from one measurement to the next while the loop is busy.
    :param longest: the longest delay since the start.
    :param longest_recent: the longest delay of the last minute.
    :param stalls: how many delays were longer than 50 ms.
    :param longest_work: the most processor time that the loop's own thread used between two measurements. If a delay
        was longer, other threads or processes have caused the rest. After an idle interval of 250 ms, only the work
        that did not fit into it counts. 0 if it is not measured.
    :param own_stalls: how often the loop's own thread used more than 50 ms between two measurements.
    """

    interval: float
    longest: float
    longest_recent: float
    stalls: int
    longest_work: float = 0.0
    own_stalls: int = 0


@dataclass(slots=True)
class CallMetrics:
    """Counters for this node's messages to one peer since it started. The object is updated in place.

    :param round_trips: the time from a heartbeat to its reply.
    :param unanswered: messages that got no reply or were refused.
    """

    round_trips: Histogram = field(default_factory=Histogram)
    unanswered: int = 0


@dataclass(frozen=True, slots=True)
class PeerMetrics:
    """A peer as its leader sees it.

    :param match_index: index up to which its log is durable and known to equal the leader's.
    :param next_index: index of the next entry to be sent to it.
    :param state: ``probe``, ``replicate`` or ``snapshot``.
    :param lag: the number of entries that it lacks.
    :param last_contact: seconds since it last responded; infinite if it never did.
    :param alarmed: whether it has lost acknowledged entries, so that it does not count towards a quorum.
    :param full: whether its disk is full.
    :param transport: how requests get to it; see :meth:`~zlayer_consensus.network.INetwork.transport`.
    """

    match_index: int
    next_index: int
    state: str
    lag: int
    last_contact: float
    alarmed: bool = False
    full: bool = False
    transport: str = ""


@dataclass(frozen=True, slots=True)
class DigestMetrics:
    """How the state compares with the other members'.

    :param kind: the kind of digest; see :class:`~zlayer_consensus.storage.IStateDigest`.
    :param index: the last entry after which a digest was kept for comparison.
    :param agreed: the last entry after which this node is known to have had the same state as a majority.
    :param alarm: at the leader: where members differ; else empty.
    :param alarms: how often this node has raised such an alarm; each was logged.
    """

    kind: str
    index: int
    agreed: int
    alarm: str
    alarms: int


@dataclass(frozen=True, slots=True)
class Metrics:
    """The state of a node at one moment. Log positions are indexes; 0 is before the first entry.

    :param name: the node's name.
    :param cluster_id: 16 bytes, empty while the node belongs to no cluster.
    :param role: ``learner``, ``follower``, ``pre-candidate``, ``candidate`` or ``leader``.
    :param voted_for: the id of the node that has this node's vote in ``term``, or None.
    :param commit_index: the commit index that this node knows.
    :param durable: index of the last entry that is durable on this node.
    :param snapshot: position of the newest snapshot.
    :param snapshot_bytes: its size.
    :param snapshot_problem: why the last attempt to take a snapshot failed; empty if it did not. The node continues,
        but its log grows.
    :param failing_tasks: the background tasks whose last attempt has failed, by name, with the reason. They are tried
        again. An application's callback or ``while_leader`` function is listed for a minute after an exception.
    :param membership: the effective configuration (as appended).
    :param replication: the peers by node id, at the leader only.
    :param understands: the feature levels that this node understands. The cluster's are ``membership.levels``.
    :param held_back_by: at a leader, the members that keep the cluster below these levels: they run an older version,
        do not respond, or have ``hold_feature_levels`` set.
    :param leads: whether this node leads, and has committed an entry of its own term. Only then does it serve reads
        and accept changes of the membership.
    :param not_ready: a human-readable reason why the node is not ready; empty if it is ready.
    :param remedy: what an operator can do if the node waits to become a member, or if the cluster looks for it at
        another address; else empty.
    :param recovered: whether all entries are applied that were known to be committed at the start.
    :param transferring: the id of the node to which leadership is being transferred, or None.
    :param stopped: whether the node has stopped, or is about to.
    :param full: whether this node's disk is full.
    :param free_bytes: free disk space at the last measurement; None before the first.
    :param needed_bytes: the disk counts as full while less than this is free.
    :param term_jumps: how often the term jumped by more than elections can explain; each jump is logged.
    :param writes: how many commands it has executed as the leader, for its own clients and forwarded ones.
    :param write_seconds: how long these took in total, from their arrival at the leader until they were applied there.
    :param replacing: whether the application has no state, because a leader's snapshot is being installed.
    :param loop: the event loop's delays; None if they are not measured.
    :param digest: how the state compares with the other members'; None if the application has no digest.
    :param leader_changes: how often this node has learned of a new leader.
    :param elections: the number of terms in which this node was a candidate.
    :param failed_proposals: proposals that were made at this node, and failed or timed out. Commands that the
        application refuses are not counted.
    :param sessions: the number of client sessions in the state.
    :param calls: this node's messages to its peers, by node id.
    """

    node_id: int
    cluster_id: bytes = b""
    incarnation: bytes = b""
    role: str = "learner"
    term: int = 0
    voted_for: int | None = None
    leader_id: int | None = None
    commit_index: int = 0
    last_applied: int = 0
    last: LogId = NO_LOG
    durable: int = 0
    purged: int = 0
    snapshot: LogId | None = None
    snapshot_bytes: int = 0
    membership: Membership = field(default_factory=Membership)
    replication: dict[int, PeerMetrics] = field(default_factory=dict)
    understands: FeatureLevels = FIRST_LEVELS
    held_back_by: tuple[int, ...] = ()
    leads: bool = False
    not_ready: str = "the node is starting"
    remedy: str = ""
    recovered: bool = False
    transferring: int | None = None
    pending_proposals: int = 0
    pending_reads: int = 0
    stopped: bool = False
    term_jumps: int = 0
    full: bool = False
    free_bytes: int | None = None
    needed_bytes: int = 0
    writes: int = 0
    write_seconds: float = 0.0
    replacing: bool = False
    loop: LoopMetrics | None = None
    digest: DigestMetrics | None = None
    name: str = ""
    snapshot_problem: str = ""
    failing_tasks: Mapping[str, str] = field(default_factory=dict)
    leader_changes: int = 0
    elections: int = 0
    failed_proposals: int = 0
    sessions: int = 0
    calls: Mapping[int, CallMetrics] = field(default_factory=dict)

    @property
    def ready(self) -> bool:
        """Whether this node is up to date, so that another member may be stopped safely.

        A ready node has completed a linearizable barrier that started within the last two longest election timeouts,
        and its log is trusted. A node that is being made a voter is ready once it votes.
        """
        return not self.not_ready
