"""The follower's side: appends, heartbeats and snapshots from the leader (§5.3, §7)."""

from __future__ import annotations

import math
from collections.abc import Sequence
from functools import partial

from ..errors import InvalidMessage
from ._effects import SnapshotPoint, Token
from ._membership import Membership
from ._messages import AppendRequest, HeartbeatReply, HeartbeatRequest
from ._non_members import is_member, note_leader
from ._reconfiguration import check_committed_membership
from ._state import State
from ._types import MAX_ELAPSED_MS, MAX_INDEX, Entry, EntryKind, Role

_CONFIG = int(EntryKind.CONFIG)


def check_append(message: AppendRequest) -> None:
    """Refuse an append that no correct leader would send, before anything changes (H-27, A-22)."""
    prev = message.prev
    entries = message.entries
    if prev.index < 0 or not 0 <= prev.term <= message.term:
        raise InvalidMessage(f"append: {prev} cannot precede entries of term {message.term}")
    if prev.index + len(entries) > MAX_INDEX:
        raise InvalidMessage("append: an index is out of range")

    term, index = prev
    for entry in entries:
        at, entry_term, kind, _ = entry
        index += 1
        if at != index:
            raise InvalidMessage(f"append: found entry {at} where entry {index} was expected")
        if not term <= entry_term <= message.term:
            raise InvalidMessage(f"append: entry {at} of term {entry_term} follows {term}, in term {message.term}")
        term = entry_term
        if entry.elapsed_ms > MAX_ELAPSED_MS:
            raise InvalidMessage(f"append: the cluster time of entry {at} is out of range")
        if kind == _CONFIG:
            if entry is not entries[-1]:
                raise InvalidMessage("append: a configuration must be the last entry in its message")
            try:
                Membership.decode(entry.payload)
            except ValueError as error:
                raise InvalidMessage(f"append: entry {at} is not a configuration: {error}") from None


def _follow(s: State, sender: int, term: int) -> None:
    """Accept ``sender`` as the leader of ``term``, which is the current one or newer."""
    if term > s.term or s.leader_id != sender:
        if term == s.term and s.leader_id is not None:
            # The term has another leader already. Only the claim of a non-member can have been false.
            if s.role is Role.LEADER or is_member(s, s.leader_id):
                raise s.broken(f"nodes {s.leader_id} and {sender} both lead in term {term}")  # H-05
        s.become_follower(term, sender, "newer_term", sender)
        note_leader(s, sender)

    s.leader_contact = s.now
    s.leader_messages += 1
    s.failover = None
    s.election_deadline = s.now + s.random_timeout()


def on_heartbeat(s: State, token: Token, sender: int, message: HeartbeatRequest) -> None:
    """Handle a heartbeat: follow the leader's commit index. The reply does not wait for entries (S-21)."""
    if message.term >= s.term:
        _follow(s, sender, message.term)
        follow_commit(s, message.commit)
        if is_member(s, sender):  # a member whose log is complete knows its leader
            s.distrusted = message.distrusted

    def reply() -> None:
        status = HeartbeatReply(
            term=s.term,
            round=message.round,
            last_index=s.log.durable,
            commit=s.commit_index,
            full=s.full,
            levels=s.offered_levels,
            writing=s.writing,
            schema_id=s.schema_id,
        )
        s.reply(token, status)

    s.when_vote_persisted(reply)


def on_append(s: State, token: Token, sender: int, message: AppendRequest) -> None:
    """Process the appends of a stream in order. Hold a limited number that arrive too early, for a limited time."""
    if message.term < s.term:
        s.when_vote_persisted(lambda: s.reply(token, s.append_reply(message, success=False, conflict=s.log.last)))
        return
    _follow(s, sender, message.term)

    inbox = s.inbox
    stream = (message.term, message.stream)
    if stream > inbox.stream:
        release_held(s)
        inbox.stream = stream
        inbox.next_seq = 0

    is_early = stream == inbox.stream and message.seq > inbox.next_seq
    if is_early and message.seq not in inbox.held and len(inbox.held) < 2 * s.config.effective_inflight_appends:
        inbox.held[message.seq] = (token, message)
        inbox.deadline = min(inbox.deadline, s.now + s.config.heartbeat_interval)
        return

    _take(s, token, message)
    if stream == inbox.stream:
        # Continue with the appends that were waiting for this one.
        inbox.next_seq = max(inbox.next_seq, message.seq + 1)
        while inbox.next_seq in inbox.held:
            token, message = inbox.held.pop(inbox.next_seq)
            inbox.next_seq += 1
            _take(s, token, message)
        if not inbox.held:
            inbox.deadline = math.inf


def release_held(s: State) -> None:
    """Process held appends although earlier ones are missing. The replies report the gap to the leader."""
    inbox = s.inbox
    held = inbox.held
    inbox.held = {}
    inbox.deadline = math.inf
    for seq in sorted(held):
        token, message = held[seq]
        inbox.next_seq = max(inbox.next_seq, seq + 1)
        _take(s, token, message)


def _take(s: State, token: Token, message: AppendRequest) -> None:
    """Process one append whose turn has come: store its entries or refuse them, and reply."""
    if not _matches(s, message):
        hint = s.log.conflict_hint(message.prev.index, message.prev.term)
        if hint.index < s.commit_index:
            hint = s.log.id_at(s.commit_index) or s.log.purged
        reply = s.append_reply(message, success=False, conflict=hint)
        s.when_vote_persisted(lambda: s.reply(token, reply))
        return

    if s.full and not message.reserve and _has_new_entries(s, message):
        refusal = s.append_reply(message, success=False, full=True)
        s.when_vote_persisted(lambda: s.reply(token, refusal))
        return

    _merge(s, message.entries)
    match = message.prev.index + len(message.entries)
    s.verified = max(s.verified, match)
    follow_commit(s, max(message.commit, s.reported_commit))
    reply = s.append_reply(message, success=True, match=match)
    s.when_persisted(partial(s.reply, token, reply))


def _matches(s: State, message: AppendRequest) -> bool:
    """Return whether the log has ``prev``. A mismatch with a committed entry breaks an invariant (J-28, H-25)."""
    prev = message.prev
    term = s.log.term_at(prev.index)
    if prev.index <= s.commit_index and term not in (None, prev.term):
        raise s.lost_by_others(f"the leader's entry {prev.index} has term {prev.term}, the committed one has {term}")
    return prev.index <= s.commit_index or term == prev.term


def _has_new_entries(s: State, message: AppendRequest) -> bool:
    """Return whether an append has entries that the log lacks."""
    if not message.entries:
        return False
    last = message.entries[-1]
    return s.log.term_at(last.index) != last.term and last.index > s.commit_index


def _merge(s: State, entries: Sequence[Entry]) -> None:
    """Append new entries. Remove existing ones only if they conflict (H-22)."""
    if not entries or entries[-1].index < s.log.purged.index:
        return
    if entries[0].index > s.log.last.index:
        s.append(entries)
        return

    # Skip the entries that the log has already, and append from the first other one on.
    for position, entry in enumerate(entries):
        term = s.log.term_at(entry.index)
        if term == entry.term or entry.index <= s.log.purged.index:
            continue
        if term is not None:
            s.truncate(entry.index - 1)
        s.append(entries[position:])
        return


def follow_commit(s: State, leader_commit: int) -> None:
    """Advance the commit index as far as the log is known to equal the leader's (H-24, S-23)."""
    index = min(leader_commit, s.verified)
    if index > s.commit_index:
        s.commit_index = index
        s.out.commit_index = index
        if s.unsettled:
            check_committed_membership(s)


def on_reported_commit(s: State, sender: int, term: int, index: int) -> None:
    """Follow the commit index in a reply to forwarded proposals, now or when the entries arrive.

    Only a reply from the current leader counts, because ``verified`` says nothing about the log of any other leader.
    And a leader that this member accepts later must have every entry that this member has committed.
    """
    if (sender, term) == (s.leader_id, s.term):
        s.reported_commit = max(s.reported_commit, index)
        follow_commit(s, index)


def snapshot_offered(s: State, sender: int, term: int, point_index: int, point_term: int) -> str:
    """Decide whether to accept a chunk of a leader's snapshot; see :meth:`RaftCore.snapshot_offered`."""
    if term < s.term:
        return "stale"
    _follow(s, sender, term)

    known = s.log.term_at(point_index)
    if point_index <= s.commit_index and known not in (None, point_term):
        what = f"the leader's snapshot ends at {point_term}-{point_index}, committed is term {known}"
        raise s.lost_by_others(what)  # J-86
    if known == point_term and point_index > s.commit_index:
        s.verified = max(s.verified, point_index)
        follow_commit(s, point_index)  # the log has all its entries; keep the later ones (H-62)

    if point_index > s.commit_index:
        return "accept"
    if point_index > s.log.durable:
        return "busy"
    return "covered"


def will_install(s: State, point: SnapshotPoint) -> bool:
    """Return whether a received snapshot is newer than this member's log (H-61)."""
    return point.last.index > s.commit_index and s.log.term_at(point.last.index) != point.last.term


def install(s: State, point: SnapshotPoint) -> None:
    """Replace the log by a snapshot that is durable, including entries that conflict with it (H-63, J-84)."""
    if not will_install(s, point):
        if point.last.index > s.commit_index:
            s.verified = max(s.verified, point.last.index)
            follow_commit(s, point.last.index)
        return

    s.reset_log(point)
    s.snapshot = point
    s.commit_index = point.last.index
    check_committed_membership(s)
