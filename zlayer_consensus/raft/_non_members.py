"""How far a member believes a node that is not in its configuration.

Such a *stranger* may be the new leader, or a candidate: this member's configuration can be the older one. So strangers
lead and get votes like any member. But one message of theirs must not do lasting damage. A term can never be lowered,
so a stranger's message that is too many terms ahead is refused. What only a broken invariant or a forged message can
explain stops this member if a member says it, and is refused if a stranger does.
"""

from __future__ import annotations

from ..errors import InvalidMessage
from ._messages import AppendRequest, HeartbeatRequest, Request
from ._state import State
from ._types import Role

__all__ = ["MAX_LEAP", "check_claim", "check_request", "is_member", "note_leader"]

MAX_LEAP = 1 << 32
"""The most terms that a stranger can be ahead. At one election in a second, they last for 136 years."""


def is_member(s: State, node_id: int) -> bool:
    """Return whether a node is in the configuration in effect."""
    return node_id in s.membership.members


def check_request(s: State, sender: int, message: Request) -> None:
    """Refuse a stranger's request that could do lasting damage, before anything changes.

    :raises InvalidMessage: if the request is refused.
    """
    if isinstance(message, AppendRequest | HeartbeatRequest):
        check_claim(s, sender, message.term)
        if isinstance(message, AppendRequest):
            _check_committed(s, sender, message.prev.index, message.prev.term)
            for entry in message.entries[: max(0, s.commit - message.prev.index)]:
                _check_committed(s, sender, entry.index, entry.term)
    else:
        _check_leap(s, sender, message.term)


def check_claim(s: State, sender: int, term: int, index: int = 0, index_term: int = 0) -> None:
    """Refuse a stranger's claim to lead ``term``, if it cannot be true.

    A member without a configuration was just added to a cluster. It knows nobody, and follows a leader at any term.

    :param index, index_term: the end of the snapshot that the stranger offers.
    :raises InvalidMessage: if the claim is refused.
    """
    if is_member(s, sender):
        return
    if s.membership.members:
        _check_leap(s, sender, term)
    if term == s.term and (s.role is Role.LEADER or s.leader_id not in (None, sender)):
        raise InvalidMessage(f"node {sender} is no member, and claims to lead term {term}, as node {s.leader_id} does")
    _check_committed(s, sender, index, index_term)


def _check_leap(s: State, sender: int, term: int) -> None:
    if term > s.term + MAX_LEAP:
        raise InvalidMessage(f"node {sender} is no member, and its term {term} is too far ahead of term {s.term}")


def _check_committed(s: State, sender: int, index: int, term: int) -> None:
    known = s.log.term_at(index) if index <= s.commit else None
    if known not in (None, term):
        raise InvalidMessage(f"node {sender} is no member, and contradicts the committed entry {index}")


def note_leader(s: State, leader_id: int) -> None:
    """Record that this member begins to follow a node in the current term.

    If a stranger has claimed the term and a member leads it, the stranger's entries go: those of the true leader can
    have the same positions. Entries from before the claim stay, because the true leader may have counted them.
    """
    term, stranger, kept, elapsed_ms = s.stranger_claim
    if (term, stranger) == (s.term, leader_id):
        return
    if not is_member(s, leader_id):
        s.stranger_claim = s.term, leader_id, s.log.last.index if s.log.last.term == s.term else 0, s.elapsed_ms
    elif term == s.term and stranger:
        first = s.log.first_of(term)
        if first is not None and kept < s.log.last.index:
            s.truncate(max(first - 1, kept))
            s.elapsed_ms = elapsed_ms
        s.verified = s.commit
        s.drop_inbox()
        s.stranger_claim = 0, 0, 0, 0
