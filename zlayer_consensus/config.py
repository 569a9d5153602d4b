"""The settings of one Raft member, validated on construction."""

from __future__ import annotations

from collections.abc import Callable
from functools import cached_property
from typing import Any

import attrs

from .errors import ConfigError

__all__ = ["ConsensusConfig"]

_WAN_FACTOR = 4


def _number(low: float, high: float) -> Callable[[Any, Any, Any], None]:
    def check(_instance: object, field: Any, value: object) -> None:
        # The annotation is text until something, such as cattrs, resolves the annotations of the class.
        wanted: type | tuple[type, ...] = int if field.type in ("int", int) else (int, float)
        if isinstance(value, bool) or not isinstance(value, wanted):
            raise ConfigError(field.name, value, "must be an integer" if wanted is int else "must be a number")
        if not low <= value <= high:  # type: ignore[operator]
            raise ConfigError(field.name, value, f"must be between {low} and {high}")

    return check


def _instance(kind: type) -> Callable[[Any, Any, Any], None]:
    def check(_instance: object, field: Any, value: object) -> None:
        if not isinstance(value, kind):
            raise ConfigError(field.name, value, f"must be a {kind.__name__}")

    return check


def _one_of(*choices: str) -> Callable[[Any, Any, Any], None]:
    def check(_instance: object, field: Any, value: object) -> None:
        if value not in choices:
            raise ConfigError(field.name, value, "must be one of " + ", ".join(choices))

    return check


_GIB = 1 << 30


@attrs.frozen(kw_only=True)
class ConsensusConfig:
    """The settings of one Raft member. Times are in seconds unless their name ends in ``_ms``; sizes are in bytes.

    :param cluster_name: the cluster's human-readable name. The cluster id is derived from it, among other things.
    :param profile: ``lan``, or ``wan`` for members that are far apart. That multiplies every timeout and
        ``max_inflight_appends`` by 4, and pipelines forwarded proposals; see :doc:`/regions`.
    :param election_timeout_min_ms: shortest election timeout. For this long after a heartbeat, a follower refuses to
        vote for others.
    :param election_timeout_max_ms: longest election timeout. Each timeout is drawn at random between the two.
    :param heartbeat_interval_ms: time between two heartbeats of the leader.
    :param enable_prevote: hold a pre-vote before each election, which does not raise the term (dissertation §9.6).
    :param snapshot_policy: ``logs`` (by ``snapshot_logs_since_last`` or ``snapshot_bytes_since_last``,
        whichever comes first) or ``never``.
    :param snapshot_logs_since_last: take a snapshot after this many entries.
    :param snapshot_bytes_since_last: take a snapshot after this many bytes of log.
    :param max_in_snapshot_log_to_keep: entries that stay in the log although a snapshot covers them, so that slow
        followers need no snapshot.
    :param max_pinned_log_bytes: maximum bytes of log that are kept for peers to which a snapshot is being sent.
    :param max_payload_entries: maximum number of entries in one append message.
    :param max_payload_bytes: maximum bytes of entries in one append message. A larger entry is sent alone.
    :param max_inflight_appends: maximum number of append messages or snapshot chunks in flight to one peer.
    :param max_inflight_bytes: maximum bytes of entries or snapshot chunks in flight to one peer.
    :param replication_lag_threshold: a learner that lacks at most this many entries counts as caught up.
    :param rpc_timeout: seconds after which an append or a snapshot chunk fails if none of its bytes have arrived in
        that time, and the timeout for connecting. Votes and heartbeats get half the shortest election timeout.
    :param snapshot_timeout: seconds without progress after which a snapshot transfer fails.
    :param snapshot_chunk_bytes: bytes of a snapshot in one message.
    :param proposal_timeout: seconds after which a proposal fails with an unknown outcome, unless the caller sets a
        timeout.
    :param max_proposal_bytes: maximum bytes of an encoded request. The default has room for a value of 1.5 MiB with
        its key.
    :param max_pending_proposals: maximum number of proposals that may wait at this node; more are refused with
        ``Overloaded``.
    :param max_pending_bytes: maximum bytes of waiting proposals; more are refused with ``Overloaded``.
    :param max_pending_reads: maximum number of reads that may wait at this node; more are refused with ``Overloaded``.
    :param forward_proposals: whether a follower forwards proposals to the leader, or refuses them with the leader's
        address.
    :param session_ttl_ms: idle time after which a session expires. Time in which no client can write does not count.
    :param max_sessions: maximum number of sessions; a new one replaces the least recently used.
    :param session_window: replies kept per session, for retries of concurrent commands.
    :param replace_lost: whether this node, while it leads, replaces a member that comes back with an empty data
        directory. The member gets a new id. See :meth:`ConsensusNode.replace_member
        <zlayer_consensus.node.ConsensusNode.replace_member>`.
    :param hold_feature_levels: report the cluster's current feature levels, even if this node supports higher ones. The
        new commands of an upgrade are then not used, so the upgrade can be undone.
    :param session_reply_bytes: size of the replies kept for all sessions together. Beyond it, the largest replies are
        dropped. A retry of such a command is not applied again, but gets ``ResultUnavailable``.
    :param low_space_bytes: free space below which the disk counts as full, in addition to room for the next snapshot
        and the next log segment. Set it to at least twice ``max_pending_bytes``: proposals that were accepted before
        are still written. It is capped at an eighth of the file system, as ``snapshot_bytes_since_last`` is;
        ``max_pending_bytes`` is capped at a sixteenth.
    :param log_cache_bytes: memory for recent entries, including Python objects. Older entries are read from the store.
    :param scrub_bytes_per_second: how fast log and snapshots are verified in the background; 0 turns it off.
    :param scrub_interval: seconds between two passes of this verification.
    :param digest_interval: seconds after which the leader compares the members' states again; 0 turns it off.
    :param barrier_interval_ms: how often a node checks that it has caught up with the leader, at least three times
        within the longest election timeout. 0, for simulations, turns it off, and the node never becomes ready.
    :param loop_probe_interval_ms: how often the delay of the event loop is measured while it is busy; 0 turns it off.
    """

    cluster_name: str = attrs.field(default="zlayer", validator=_instance(str))
    profile: str = attrs.field(default="lan", validator=_one_of("lan", "wan"))
    election_timeout_min_ms: int = attrs.field(default=1500, validator=_number(10, 3_600_000))
    election_timeout_max_ms: int = attrs.field(default=3000, validator=_number(10, 3_600_000))
    heartbeat_interval_ms: int = attrs.field(default=200, validator=_number(1, 3_600_000))
    enable_prevote: bool = attrs.field(default=True, validator=_instance(bool))
    snapshot_policy: str = attrs.field(default="logs", validator=_one_of("logs", "never"))
    snapshot_logs_since_last: int = attrs.field(default=10_000, validator=_number(1, 1 << 40))
    snapshot_bytes_since_last: int = attrs.field(default=256 << 20, validator=_number(1, 1 << 50))
    max_in_snapshot_log_to_keep: int = attrs.field(default=1000, validator=_number(0, 1 << 40))
    max_pinned_log_bytes: int = attrs.field(default=_GIB, validator=_number(0, 1 << 50))
    max_payload_entries: int = attrs.field(default=300, validator=_number(1, 5000))
    max_payload_bytes: int = attrs.field(default=1 << 20, validator=_number(1, 16 << 20))
    max_inflight_appends: int = attrs.field(default=8, validator=_number(1, 1024))
    max_inflight_bytes: int = attrs.field(default=8 << 20, validator=_number(1, _GIB))
    replication_lag_threshold: int = attrs.field(default=1000, validator=_number(0, 1 << 40))
    rpc_timeout: float = attrs.field(default=5.0, validator=_number(0.001, 3600))
    snapshot_timeout: float = attrs.field(default=60.0, validator=_number(0.001, 86_400))
    snapshot_chunk_bytes: int = attrs.field(default=256 << 10, validator=_number(1, 1 << 20))
    proposal_timeout: float = attrs.field(default=5.0, validator=_number(0.001, 3600))
    max_proposal_bytes: int = attrs.field(default=1544 << 10, validator=_number(1, 16 << 20))
    max_pending_proposals: int = attrs.field(default=20_000, validator=_number(1, 10_000_000))
    max_pending_bytes: int = attrs.field(default=64 << 20, validator=_number(1, 1 << 40))
    max_pending_reads: int = attrs.field(default=20_000, validator=_number(1, 10_000_000))
    forward_proposals: bool = attrs.field(default=True, validator=_instance(bool))
    replace_lost: bool = attrs.field(default=False, validator=_instance(bool))
    hold_feature_levels: bool = attrs.field(default=False, validator=_instance(bool))
    session_ttl_ms: int = attrs.field(default=3_600_000, validator=_number(1, 1 << 50))
    max_sessions: int = attrs.field(default=10_000, validator=_number(1, 10_000_000))
    session_window: int = attrs.field(default=64, validator=_number(1, 65_536))
    session_reply_bytes: int = attrs.field(default=16 << 20, validator=_number(1, 1 << 40))
    low_space_bytes: int = attrs.field(default=128 << 20, validator=_number(0, 1 << 50))
    log_cache_bytes: int = attrs.field(default=8 << 20, validator=_number(0, _GIB))
    scrub_bytes_per_second: int = attrs.field(default=4 << 20, validator=_number(0, 1 << 40))
    scrub_interval: float = attrs.field(default=86_400.0, validator=_number(0.001, 31_536_000))
    digest_interval: float = attrs.field(default=10.0, validator=_number(0, 86_400))
    barrier_interval_ms: int = attrs.field(default=1000, validator=_number(0, 60_000))
    loop_probe_interval_ms: int = attrs.field(default=20, validator=_number(0, 60_000))

    def __attrs_post_init__(self) -> None:
        """Refuse combinations that cannot work."""
        if self.election_timeout_max_ms <= self.election_timeout_min_ms:
            raise ConfigError(
                "election_timeout_max_ms",
                self.election_timeout_max_ms,
                f"must be greater than election_timeout_min_ms ({self.election_timeout_min_ms})",
            )
        if self.heartbeat_interval_ms * 2 > self.election_timeout_min_ms:
            raise ConfigError(
                "heartbeat_interval_ms",
                self.heartbeat_interval_ms,
                f"must be at most half of election_timeout_min_ms ({self.election_timeout_min_ms})",
            )
        if self.max_pending_bytes < self.max_proposal_bytes:
            raise ConfigError(
                "max_pending_bytes",
                self.max_pending_bytes,
                f"must be at least max_proposal_bytes ({self.max_proposal_bytes})",
            )

    @property
    def wan(self) -> bool:
        """Whether the profile is ``wan``."""
        return self.profile == "wan"

    @cached_property
    def _factor(self) -> int:
        return _WAN_FACTOR if self.wan else 1

    @cached_property
    def effective_inflight_appends(self) -> int:
        """``max_inflight_appends`` with the profile's factor."""
        return self.max_inflight_appends * self._factor

    @cached_property
    def inflight_forwards(self) -> int:
        """Maximum number of forwarded batches in flight. With short round trips, fewer and larger ones are cheaper."""
        return self.effective_inflight_appends if self.wan else 1

    @cached_property
    def election_timeout_min(self) -> float:
        """Shortest election timeout in seconds, with the profile's factor."""
        return self.election_timeout_min_ms * self._factor / 1000

    @cached_property
    def election_timeout_max(self) -> float:
        """Longest election timeout in seconds, with the profile's factor."""
        return self.election_timeout_max_ms * self._factor / 1000

    @cached_property
    def heartbeat_interval(self) -> float:
        """Heartbeat interval in seconds, with the profile's factor."""
        return self.heartbeat_interval_ms * self._factor / 1000

    @cached_property
    def control_timeout(self) -> float:
        """Seconds after which a vote or heartbeat expires: half the shortest election timeout."""
        return self.election_timeout_min / 2

    @cached_property
    def bulk_timeout(self) -> float:
        """``rpc_timeout`` with the profile's factor."""
        return self.rpc_timeout * self._factor

    @cached_property
    def effective_proposal_timeout(self) -> float:
        """``proposal_timeout`` with the profile's factor."""
        return self.proposal_timeout * self._factor

    @cached_property
    def effective_snapshot_timeout(self) -> float:
        """``snapshot_timeout`` with the profile's factor."""
        return self.snapshot_timeout * self._factor
