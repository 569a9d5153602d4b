"""The leader's side: replies, commit index, heartbeats, quorum and disk checks (§5.3, §5.4, dissertation §6.2)."""

from __future__ import annotations

import math
from collections.abc import Sequence

from . import _changes, _reads
from ._changes import check_committed_membership
from ._effects import LogRead, PeerAlarm, SendSnapshot
from ._elapsed import advance_time
from ._messages import AppendReply, AppendRequest, HeartbeatReply, HeartbeatRequest
from ._progress import NO_LIMIT, LeaderState, Progress, ProgressState
from ._quorum import agreed_index, has_quorum
from ._replication import (
    append_local,
    check_space,
    live_peers,
    quorum_without_self,
    replicate,
    send_append,
    send_heartbeat,
    send_round,
    stop_sparing,
    sync_peers,
)
from ._state import State
from ._thrifty_replication import Streak
from ._types import Entry, EntryKind, LogId, NewEntry, Role

_BOOTSTRAP = LogId(0, 1)
_NO_PROGRESS_TIMEOUTS = 3
"""A leader that cannot replicate for this many maximum election timeouts steps down, and waits as long to campaign."""


def become_leader(s: State) -> None:
    """Become the leader: start the quorum check (J-14), and append a no-op of this term (H-21)."""
    s.role = Role.LEADER
    s.leader_id = s.node_id
    s.leader = LeaderState(
        first_index=s.log.last.index + 1,
        heartbeat_due=s.now + s.config.heartbeat_interval,
        first_elapsed_ms=s.elapsed_ms,
        counted_at=s.now,
        confirmed_at=s.now,
        committed_at=s.now,
    )
    s.unasked.clear()
    s.ask_again_at = math.inf
    s.transferred = s.distrusted = False
    s.unsettled = True  # the configuration may be joint, and the last leader did not finish it
    s.settle_transfer()
    sync_peers(s)
    send_round(s, s.leader)
    is_first = s.initial_state and s.log.last == _BOOTSTRAP
    append_local(s, [NewEntry(s.initial_state, EntryKind.INITIAL) if is_first else NewEntry(b"", EntryKind.NOOP)], 0)


def tick_leader(s: State, leader: LeaderState) -> None:
    """Run the leader's timers: heartbeats, quorum and disk checks, commit notices, leadership transfer."""
    advance_time(s, leader)
    if leader.transfer is not None:
        _changes.tick_transfer(s, leader, leader.transfer)
    _end_streaks(s, leader)
    if s.now >= leader.commit_notice_due:
        leader.commit_notice_due = math.inf
        for peer, p in leader.peers.items():
            if p.commit_sent < min(p.match_index, s.commit_index):
                send_heartbeat(s, leader, peer, p)
    if s.now < leader.heartbeat_due:
        return
    leader.heartbeat_due = s.now + s.config.heartbeat_interval
    live = live_peers(s, leader) | {s.node_id}
    if not has_quorum(s.membership, live) and not _sole_voter(s):
        s.become_follower(s.term, None, "no_quorum")
        return
    if s.oldest_write_age() > s.config.election_timeout_max and quorum_without_self(s, leader):
        s.stalled = True
        s.become_follower(s.term, None, "disk_stalled")
        return
    limit = _NO_PROGRESS_TIMEOUTS * s.config.election_timeout_max
    if _cannot_replicate(s, leader, since=s.now - limit):
        s.no_campaign_until = s.now + limit
        s.become_follower(s.term, None, "no_progress")
        return
    _changes.drop_departed(s, leader)
    send_round(s, leader)
    _reads.assign(s, leader)
    _changes.promote_ready(s, leader)
    _changes.raise_levels(s, leader)
    _changes.hand_over_if_full(s, leader)


def _cannot_replicate(s: State, leader: LeaderState, since: float) -> bool:
    """Return whether nothing has committed after ``since``, although a majority of other voters could store entries.

    Heartbeats are small and have their own connections, so they may get through when appends do not. A voter that is
    full, busy or still receiving does not count towards that majority, but is no reason to wait if there is one.
    """
    if leader.committed_at >= since:
        return False
    needed = max(s.commit_index + 1, leader.first_index)
    lacking = {peer: p for peer, p in leader.peers.items() if p.match_index < needed}
    busy = {peer for peer, p in lacking.items() if p.progressed_at >= since or p.reading}
    full = {peer for peer, p in leader.peers.items() if p.full}
    return has_quorum(s.membership, live_peers(s, leader) - busy - full)


def on_progress(s: State, peer: int, arrived: tuple[int, int] | None, now: float) -> None:
    """Record that a part of an append or of a snapshot has arrived; see :meth:`RaftCore.progressed`."""
    p = s.leader.peers.get(peer) if s.leader else None
    if p is None:
        return
    if arrived is not None:
        behind_others = p.state is ProgressState.REPLICATE and arrived[0] > p.match_index
        if behind_others or (arrived[0] == p.arrived[0] and arrived[1] <= p.arrived[1]):
            return
        p.arrived = arrived
    p.progressed_at = now


def _end_streaks(s: State, leader: LeaderState) -> None:
    """Resume sending to the spared peers if the clients are idle or the majority no longer replies quickly."""
    if s.now >= leader.commit_streak.ends_at:
        stop_sparing(s, leader)
    if s.now >= leader.round_streak.ends_at:
        leader.round_streak = Streak()
        if leader.open_reads:
            send_round(s, leader)
            _reads.assign(s, leader)


def _sole_voter(s: State) -> bool:
    return s.membership.all_voters == {s.node_id}


def on_heartbeat_reply(s: State, peer: int, request: HeartbeatRequest, reply: HeartbeatReply) -> None:
    """Record the contact, the acknowledged round and the state of the peer's log."""
    leader = s.leader
    p = leader.peers.get(peer) if leader else None
    if leader is None or p is None or request.term != s.term:
        return
    p.heartbeats = max(0, p.heartbeats - 1)
    if reply.term != s.term:
        return
    p.heard(s.now)
    p.levels, p.schema_id = reply.levels, reply.schema_id
    if reply.writing or reply.full:
        p.progressed_at = s.now
    if reply.full is not p.full:
        p.full = reply.full
        check_space(s, leader)
    if reply.round == request.round:
        p.round_acked = max(p.round_acked, reply.round)
        _check_log_regression(s, leader, peer, p, reply)
    if reply.commit < min(request.commit, p.match_index):
        p.owes_append = True
    if p.owes_round:
        send_heartbeat(s, leader, peer, p)
    replicate(s, peer, p)
    if p.round_acked > leader.confirmed:
        _reads.confirm(s, leader)


def _check_log_regression(s: State, leader: LeaderState, peer: int, p: Progress, reply: HeartbeatReply) -> None:
    """Check whether the peer's durable log lacks entries that it acknowledged before this heartbeat was sent."""
    if reply.round > p.match_round and reply.last_index < p.match_index and not p.alarmed:
        _distrust(s, peer, p, reply.last_index)


def on_heartbeat_lost(s: State, peer: int, request: HeartbeatRequest) -> None:
    """Handle a heartbeat without a reply: another may be sent."""
    p = s.leader.peers.get(peer) if s.leader else None
    if s.leader is not None and p is not None and request.term == s.term:
        p.heartbeats = max(0, p.heartbeats - 1)
        p.owes_round = False
        p.missed, p.levels = True, None


def on_append_reply(s: State, peer: int, request: AppendRequest, reply: AppendReply) -> None:
    """Advance the peer's match index, or continue at an earlier position in its log."""
    leader = s.leader
    p = leader.peers.get(peer) if leader else None
    if leader is None or p is None or request.term != s.term or reply.term != s.term:
        return
    p.heard(s.now)
    current = request.stream == p.stream and reply.seq == request.seq
    if current:
        _settle(p, request.seq)
    if reply.success and reply.match > request.prev.index + len(request.entries):
        # The peer acknowledges entries that it was never sent, so its replies cannot be trusted.
        _distrust(s, peer, p, reply.last_index)
    elif reply.full:
        p.full = True  # until a heartbeat says otherwise
        check_space(s, leader)
        if current and p.state is not ProgressState.SNAPSHOT:
            p.start_over(request.prev.index + 1)  # it has all entries before these
    elif reply.success:
        _matched(s, leader, peer, p, reply.match, current)
    elif current and p.state is not ProgressState.SNAPSHOT:
        upper = min(reply.conflict.index, request.prev.index - 1)
        if upper < s.log.purged.index:
            p.start_over(upper + 1)  # purged entries cannot be compared, so the peer needs a snapshot
        else:
            p.start_over(s.log.conflict_hint(upper, reply.conflict.term).index + 1)
        # The peer lacks entries that it acknowledged. Wait for the next heartbeat reply, which shows its log (H-29).
        p.paused = request.prev.index <= p.match_index
    if s.leader is leader:  # otherwise the entry just committed has removed this member, and it has stepped down
        replicate(s, peer, p)
        if leader.transfer is not None:
            _changes.tick_transfer(s, leader, leader.transfer)


def _distrust(s: State, peer: int, p: Progress, last_index: int) -> None:
    """Stop counting a peer towards majorities, and raise an alarm."""
    if not p.alarmed:
        p.alarmed = True
        s.out.alarms += (PeerAlarm(peer, p.match_index, last_index),)
    p.match_index = 0
    p.start_over(min(last_index, s.log.last.index) + 1)


def _settle(p: Progress, seq: int) -> None:
    """Remove an append from those in flight. Replies may arrive out of order."""
    for at, (sent, size) in enumerate(p.inflight):
        if sent == seq:
            del p.inflight[at]
            p.inflight_bytes -= size
            return


def _matched(s: State, leader: LeaderState, peer: int, p: Progress, match: int, current: bool) -> None:
    if match > p.match_index:
        p.match_index = match
        p.match_round = leader.round
        p.progressed_at, p.batch_bytes = s.now, min(2 * p.batch_bytes, NO_LIMIT)
        p.next_index = max(p.next_index, match + 1)
    if current and p.state is ProgressState.PROBE:
        p.state = ProgressState.REPLICATE
        p.next_index = p.match_index + 1
    if match > s.commit_index:
        advance_commit(s)


def on_append_lost(s: State, peer: int, request: AppendRequest) -> None:
    """Handle an append without a reply, which may or may not have arrived: probe again once the peer responds."""
    p = s.leader.peers.get(peer) if s.leader else None
    if p is None or request.term != s.term or request.stream != p.stream:
        return
    if p.state is not ProgressState.SNAPSHOT:
        # A probe is repeated at the same position, since a new leader does not know the match index yet.
        p.start_over(p.next_index if p.state is ProgressState.PROBE else p.match_index + 1)
        p.paused = p.missed = True
        if size := sum(len(entry.raw) for entry in request.entries):
            p.batch_bytes = max(1, size // 2)


def on_log_read(s: State, request: LogRead, entries: Sequence[Entry] | None) -> None:
    """Send a lagging peer the entries that the store has read. If they were purged, the peer needs a snapshot."""
    p = s.leader.peers.get(request.peer) if s.leader else None
    if p is None or (request.term, request.stream) != (s.term, p.stream) or not p.reading:
        return
    p.reading = False
    prev = s.log.id_at(request.first - 1)
    if entries and prev is not None and p.next_index == request.first and not p.paused:
        last = request.first + len(entries) - 1
        if (entries[0].index, entries[-1].index) != (request.first, last) or s.log.term_at(last) != entries[-1].term:
            raise s.broken(f"the store's entries {request.first} to {last} are not those in the log")
        send_append(s, request.peer, p, prev, entries)
    elif entries is None and prev is not None:
        # The store has purged more than this view of the log knows; a snapshot covers those entries.
        p.next_index = min(p.next_index, s.log.purged.index)
    replicate(s, request.peer, p)


def on_snapshot_sent(s: State, request: SendSnapshot, last: LogId | None) -> None:
    """Handle the end of a snapshot transfer: continue after the snapshot, or retry when the peer next responds."""
    leader = s.leader
    p = leader.peers.get(request.peer) if leader else None
    if leader is None or p is None or (request.term, request.stream) != (s.term, p.stream):
        return
    if p.state is not ProgressState.SNAPSHOT:
        return
    if last is None:
        p.start_over(p.next_index)  # the log may have the missing entries after all
        p.paused = True
        return
    p.start_over(p.match_index + 1)
    if last.index > s.commit_index or s.log.term_at(last.index) not in (None, last.term):
        raise s.broken(f"node {request.peer} installed a snapshot at {last} that is not in the log")
    p.heard(s.now)
    _matched(s, leader, request.peer, p, last.index, current=False)
    p.next_index = p.match_index + 1
    if s.leader is leader:
        replicate(s, request.peer, p)


def advance_commit(s: State) -> None:
    """Commit the entries that are durable at a majority, if the last is of this term (§5.4.2, H-20)."""
    leader = s.leader
    if leader is None or s.commit_index == s.log.last.index:
        return
    match = {peer: p.match_index for peer, p in leader.peers.items() if not p.alarmed}
    match[s.node_id] = s.log.durable
    index = agreed_index(s.membership, match)
    if index <= s.commit_index or s.log.term_at(index) != s.term:
        return
    s.commit_index = s.out.commit_index = index
    leader.committed_at = s.now
    leader.commit_notice_due = s.now + s.config.heartbeat_interval / 4  # the next append most likely comes first
    if index == s.log.last.index:
        leader.commit_streak.extend(s.now, [peer for peer, reached in match.items() if reached < index])
    if not leader.ready and index >= leader.first_index:
        leader.ready = True
        _reads.open_waiting(s, leader)
    if s.unsettled or leader.departing:
        _changes.on_commit(s, leader)
        check_committed_membership(s)
