"""Limits on messages from nodes that are not in this member's configuration.

A non-member may be the new leader or a candidate, because this member's configuration can be out of date. Non-members
can therefore lead and receive votes, but their messages must not cause permanent damage. Terms never decrease, so a
message whose term is too far ahead is refused. A message that violates an invariant stops this member if it comes from
a member, but is only refused if it comes from a non-member.
"""

from __future__ import annotations

from ..errors import InvalidMessage
from ._messages import AppendRequest, HeartbeatRequest, Request
from ._state import NonMemberClaim, State
from ._types import Role

MAX_TERM_JUMP = 1 << 32
"""How many terms a non-member may be ahead. At one election per second, this would take 136 years."""


def is_member(s: State, node_id: int) -> bool:
    """Return whether a node is in the configuration in effect."""
    return node_id in s.membership.members


def check_request(s: State, sender: int, message: Request) -> None:
    """Refuse a non-member's request that could do permanent damage, before anything changes.

    :raises InvalidMessage: if the request is refused.
    """
    if isinstance(message, AppendRequest | HeartbeatRequest):
        check_claim(s, sender, message.term)
        if isinstance(message, AppendRequest):
            _check_committed(s, sender, message.prev.index, message.prev.term)
            for entry in message.entries[: max(0, s.commit_index - message.prev.index)]:
                _check_committed(s, sender, entry.index, entry.term)
    else:
        _check_term_jump(s, sender, message.term)


def check_claim(s: State, sender: int, term: int, index: int = 0, index_term: int = 0) -> None:
    """Refuse a non-member's claim to lead ``term``, if it cannot be true.

    A member without a configuration was just added to a cluster. It knows no peers, and accepts any term.

    :param index, index_term: the end of the snapshot that the sender offers.
    :raises InvalidMessage: if the claim is refused.
    """
    if is_member(s, sender):
        return
    if s.membership.members:
        _check_term_jump(s, sender, term)

    has_other_leader = s.role is Role.LEADER or s.leader_id not in (None, sender)
    if term == s.term and has_other_leader:
        raise InvalidMessage(
            f"node {sender} is not a member, and claims to lead term {term}, as node {s.leader_id} does"
        )
    _check_committed(s, sender, index, index_term)


def _check_term_jump(s: State, sender: int, term: int) -> None:
    if term > s.term + MAX_TERM_JUMP:
        raise InvalidMessage(f"node {sender} is not a member, and its term {term} is too far ahead of term {s.term}")


def _check_committed(s: State, sender: int, index: int, term: int) -> None:
    if index <= s.commit_index and s.log.term_at(index) not in (None, term):
        raise InvalidMessage(f"node {sender} is not a member, and contradicts the committed entry {index}")


def note_leader(s: State, leader_id: int) -> None:
    """Record that this member starts to follow a node in the current term.

    If a non-member claimed this term and a member turns out to lead it, remove the non-member's entries: the real
    leader's can have the same positions. Keep entries from before the claim, which the real leader may have counted.
    """
    claim = s.non_member_claim
    if (claim.term, claim.node_id) == (s.term, leader_id):
        return

    if not is_member(s, leader_id):
        last_index = s.log.last.index if s.log.last.term == s.term else 0
        s.non_member_claim = NonMemberClaim(s.term, leader_id, last_index, s.elapsed_ms)
    elif claim.term == s.term and claim.node_id:
        first = s.log.first_of(claim.term)
        if first is not None and claim.last_index < s.log.last.index:
            s.truncate(max(first - 1, claim.last_index))
            s.elapsed_ms = claim.elapsed_ms
        s.verified = s.commit_index
        s.drop_inbox()
        s.non_member_claim = NonMemberClaim()
