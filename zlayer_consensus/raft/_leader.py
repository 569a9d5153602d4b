"""The leader's side: replies, commit index, heartbeats, quorum and disk checks (§5.3, §5.4, dissertation §6.2)."""

from __future__ import annotations

import math
from collections.abc import Sequence

from . import _reads, _reconfiguration
from ._effects import LogRead, PeerAlarm, SendSnapshot
from ._elapsed import advance_time
from ._messages import AppendReply, AppendRequest, HeartbeatReply, HeartbeatRequest
from ._progress import LeaderState, Progress, ProgressState
from ._quorum import agreed_index, has_quorum
from ._reconfiguration import check_committed_membership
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
from ._thrifty_replication import Burst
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
    s.campaign.end()
    s.distrusted = False
    s.unsettled = True  # the configuration may be joint, and the last leader did not finish it
    s.settle_transfer()
    sync_peers(s)
    send_round(s, s.leader)

    initial_state = _initial_state(s) if s.log.last == _BOOTSTRAP else b""
    if initial_state:
        first_entry = NewEntry(initial_state, EntryKind.INITIAL)
    else:
        first_entry = NewEntry(b"", EntryKind.NOOP)
    append_local(s, [first_entry], 0)


def _initial_state(s: State) -> bytes:
    """Return the initial state for the cluster's version. This member may have been upgraded since the bootstrap."""
    if callable(s.initial_state):
        return s.initial_state(s.membership.levels.application)
    return s.initial_state


def tick_leader(s: State, leader: LeaderState) -> None:
    """Run the leader's timers: heartbeats, quorum and disk checks, commit notices, leadership transfer."""
    advance_time(s, leader)
    if leader.transfer is not None:
        _reconfiguration.tick_transfer(s, leader, leader.transfer)
    _end_bursts(s, leader)

    if s.now >= leader.commit_notice_due:
        leader.commit_notice_due = math.inf
        for peer, p in leader.peers.items():
            if p.commit_sent < min(p.match_index, s.commit_index):
                send_heartbeat(s, leader, peer, p)

    if s.now < leader.heartbeat_due:
        return
    leader.heartbeat_due = s.now + s.config.heartbeat_interval

    # There are three reasons to step down: no majority responds, the disk has stalled, or appends do not get through.
    live = live_peers(s, leader) | {s.node_id}
    if not has_quorum(s.membership, live):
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

    _reconfiguration.drop_departed(s, leader)
    send_round(s, leader)
    _reads.assign(s, leader)
    _reconfiguration.promote_ready(s, leader)
    _reconfiguration.raise_levels(s, leader)
    _reconfiguration.hand_over_if_full(s, leader)


def _cannot_replicate(s: State, leader: LeaderState, since: float) -> bool:
    """Return whether nothing has committed after ``since``, although a majority of other voters could store entries.

    Heartbeats are small and have their own connections, so they may get through when appends do not. A voter that is
    full, busy or still receiving does not count towards that majority. If the remaining voters are a majority, the
    leader does not wait for such a voter.
    """
    if leader.committed_at >= since:
        return False

    needed = max(s.commit_index + 1, leader.first_index)
    lacking = {peer: p for peer, p in leader.peers.items() if p.match_index < needed}
    busy = {peer for peer, p in lacking.items() if p.progressed_at >= since or p.reading}
    full = {peer for peer, p in leader.peers.items() if p.full}
    return has_quorum(s.membership, live_peers(s, leader) - busy - full)


def _end_bursts(s: State, leader: LeaderState) -> None:
    """Resume sending to the spared peers if the clients are idle or the majority no longer replies quickly."""
    if s.now >= leader.commit_burst.ends_at:
        stop_sparing(s, leader)
    if s.now >= leader.round_burst.ends_at:
        leader.round_burst = Burst()
        if leader.open_reads:
            send_round(s, leader)
            _reads.assign(s, leader)


def on_heartbeat_reply(s: State, peer: int, request: HeartbeatRequest, reply: HeartbeatReply) -> None:
    """Record the contact, the acknowledged round and the state of the peer's log."""
    leader = s.leader
    p = leader.peers.get(peer) if leader else None
    if leader is None or p is None or request.term != s.term:
        return

    was_full = p.full
    p.heartbeat_answered(s.now, request, reply)
    if reply.term != s.term:
        return

    if p.full is not was_full:
        check_space(s, leader)
    if reply.round == request.round:
        _check_log_regression(s, peer, p, reply)
    if p.owes_round:
        send_heartbeat(s, leader, peer, p)
    replicate(s, peer, p)
    if p.round_acked > leader.confirmed:
        _reads.confirm(s, leader)


def _check_log_regression(s: State, peer: int, p: Progress, reply: HeartbeatReply) -> None:
    """Check whether the peer's durable log lacks entries that it acknowledged before this heartbeat was sent."""
    has_lost_entries = reply.round > p.match_round and reply.last_index < p.match_index
    if has_lost_entries:
        _distrust(s, peer, p, reply.last_index)


def on_heartbeat_lost(s: State, peer: int, request: HeartbeatRequest) -> None:
    """Handle a heartbeat without a reply: another may be sent."""
    p = s.leader.peers.get(peer) if s.leader else None
    if p is not None and request.term == s.term:
        p.heartbeat_lost()


def on_append_reply(s: State, peer: int, request: AppendRequest, reply: AppendReply) -> None:
    """Advance the peer's match index, or continue at an earlier position in its log."""
    leader = s.leader
    p = leader.peers.get(peer) if leader else None
    if leader is None or p is None or request.term != s.term or reply.term != s.term:
        return

    p.replied(s.now)
    is_current = request.stream == p.stream and reply.seq == request.seq
    if is_current:
        p.append_answered(request.seq)

    if reply.success and reply.match > request.prev.index + len(request.entries):
        # The peer acknowledges entries that it was never sent, so its replies cannot be trusted.
        _distrust(s, peer, p, reply.last_index)
    elif reply.full:
        p.disk_full()
        check_space(s, leader)
        if is_current and p.state is not ProgressState.SNAPSHOT:
            p.become_probe(request.prev.index + 1)  # it has all entries before these
    elif reply.success:
        p.matched(s.now, reply.match, leader.round)
        if p.pinned and reply.match >= s.commit_index:
            p.unpin()
        if is_current and p.state is ProgressState.PROBE:
            p.become_replicate()
        if reply.match > s.commit_index:
            advance_commit(s)
    elif is_current and p.state is not ProgressState.SNAPSHOT:
        _probe_earlier(s, p, request, reply)

    if s.leader is leader:  # otherwise the entry just committed has removed this member, and it has stepped down
        replicate(s, peer, p)
        if leader.transfer is not None:
            _reconfiguration.tick_transfer(s, leader, leader.transfer)


def _probe_earlier(s: State, p: Progress, request: AppendRequest, reply: AppendReply) -> None:
    """Handle an append that did not match the peer's log: probe at the last position at which the logs may agree."""
    common = min(reply.conflict.index, request.prev.index - 1)
    # Purged entries cannot be compared, so a peer that is further back needs a snapshot.
    if common >= s.log.purged.index:
        common = s.log.conflict_hint(common, reply.conflict.term).index

    # If the peer lacks entries that it acknowledged, wait for the next heartbeat reply, which shows its log (H-29).
    p.become_probe(common + 1, paused=request.prev.index <= p.match_index)


def _distrust(s: State, peer: int, p: Progress, last_index: int) -> None:
    """Stop counting a peer towards majorities, and raise an alarm."""
    if not p.alarmed:
        s.out.alarms += (PeerAlarm(peer, p.match_index, last_index),)
    p.distrust(min(last_index, s.log.last.index))


def on_append_lost(s: State, peer: int, request: AppendRequest) -> None:
    """Handle an append without a reply, which may or may not have arrived: probe again once the peer responds."""
    p = s.leader.peers.get(peer) if s.leader else None
    if p is None or request.term != s.term or request.stream != p.stream:
        return
    if p.state is not ProgressState.SNAPSHOT:
        p.append_lost(sum(len(entry.raw) for entry in request.entries))


def on_log_read(s: State, request: LogRead, entries: Sequence[Entry] | None) -> None:
    """Send a lagging peer the entries that the store has read. If they were purged, the peer needs a snapshot."""
    p = s.leader.peers.get(request.peer) if s.leader else None
    if p is None or (request.term, request.stream) != (s.term, p.stream) or not p.reading:
        return
    p.read_ended()

    prev = s.log.id_at(request.first - 1)
    is_still_wanted = p.next_index == request.first and not p.paused
    if entries and prev is not None and is_still_wanted:
        last = request.first + len(entries) - 1
        if (entries[0].index, entries[-1].index) != (request.first, last) or s.log.term_at(last) != entries[-1].term:
            raise s.broken(f"the store's entries {request.first} to {last} are not those in the log")
        send_append(s, request.peer, p, prev, entries)
    elif entries is None and prev is not None:
        # The store has purged more than this view of the log knows; a snapshot covers those entries.
        p.entries_purged(s.log.purged.index)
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
        p.unpin()
        p.become_probe(p.next_index, paused=True)  # the log may have the missing entries after all
        return

    if last.index > s.commit_index or s.log.term_at(last.index) not in (None, last.term):
        raise s.broken(f"node {request.peer} installed a snapshot at {last} that is not in the log")
    p.replied(s.now)
    p.matched(s.now, last.index, leader.round)
    p.become_probe(p.match_index + 1)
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

    s.commit_index = index
    s.out.commit_index = index
    leader.committed_at = s.now
    # The peers most likely learn the new commit index from the next append. If none follows, a heartbeat carries it.
    leader.commit_notice_due = s.now + s.config.heartbeat_interval / 4

    if index == s.log.last.index:
        unneeded = [peer for peer, reached in match.items() if reached < index]
        leader.commit_burst.extend(s.now, unneeded, s.now - leader.appended_at)
    if not leader.ready and index >= leader.first_index:
        leader.ready = True
        _reads.open_waiting(s, leader)
    if s.unsettled or leader.departing:
        _reconfiguration.on_commit(s, leader)
        check_committed_membership(s)
