"""Fast failover: an election without the election timeout, when the leader's process is known to have ended.

The machine of a dead process resets its connections, and refuses new ones. The driver passes that evidence to the core.
It only affects liveness: the member forgets its leader, and starts a pre-vote, which a majority has to grant. Members
that still hear the leader refuse it.

All followers get the evidence at about the same time, so the rules here keep them from splitting the vote.
"""

from __future__ import annotations

from ._messages import VoteRequest
from ._quorum import is_lost
from ._state import Failover, State
from ._types import LeaderContact, Role

_STEPS_PER_TIMEOUT = 50
"""A step is this fraction of the shortest election timeout (30 ms by default), so slow networks get longer steps."""
_REPEATS = 4
"""How often a refused pre-vote is sent to the same voter again during a failover."""


def leader_contact(s: State) -> LeaderContact | None:
    """Return what this member has heard from its leader so far, or None if fast failover does not apply to it."""
    if s.role is not Role.FOLLOWER or s.leader_id is None or not s.config.enable_prevote:
        return None
    return LeaderContact(s.term, s.leader_id, s.leader_messages)


def on_leader_down(s: State, contact: LeaderContact) -> None:
    """Forget the leader and schedule a pre-vote, unless the leader has changed or sent a message since ``contact``."""
    if contact != leader_contact(s):
        return
    s.become_follower(s.term, None)
    s.failover = Failover(s.term, contact.leader_id, s.now + s.config.election_timeout_min)
    # Even the first voter waits a little, because the others refuse it until they have the evidence, too.
    _schedule_pre_vote(s, s.failover, 1 / 3)


def on_vote_refused(s: State) -> None:
    """Schedule another pre-vote if this candidate could win only with the vote of the leader that is down."""
    failover = s.failover
    if failover is None or s.now >= failover.deadline or s.role is not Role.CANDIDATE:
        return
    if is_lost(s.membership, s.campaign.refused | {failover.leader_id}):
        s.failover = Failover(s.term, failover.leader_id, failover.deadline)
        _schedule_pre_vote(s, failover, 2)  # if a rival has won, its first message arrives before that


def _schedule_pre_vote(s: State, failover: Failover, steps: float) -> None:
    """Start a pre-vote after ``steps``, plus one step for each remaining voter with a lower id."""
    remaining = s.membership.all_voters - {failover.leader_id}
    ahead = [voter for voter in remaining if voter < s.node_id]
    delay = (len(ahead) + steps) * _step(s)
    s.election_deadline = min(s.election_deadline, s.now + delay)


def on_pre_vote_request(s: State, sender: int, message: VoteRequest, grantable: bool) -> bool:
    """Return whether to grant a pre-vote. During a failover, also decide which of the two members campaigns.

    :param grantable: whether the usual rules grant it.
    """
    if _running(s) is None:
        return grantable

    # Two requests have crossed if this member's own request for a pre-vote is on its way to the sender, or was granted.
    # A sender that has refused that request, or has not received it, is not about to grant it.
    have_crossed = s.role is Role.PRE_CANDIDATE and sender not in s.campaign.refused | s.campaign.unasked
    if not grantable:
        is_campaigning = have_crossed or s.role is Role.CANDIDATE
        if message.last < s.log.last and not is_campaigning:
            s.election_deadline = s.now  # the sender's log is older, so it may be unable to win
        return False

    wins_tie = message.last == s.log.last and s.node_id < sender
    if have_crossed and wins_tie:
        return False  # by the same rule, the sender will grant this member's pre-vote

    s.failover = None
    s.become_follower(s.term, None)
    return True


def repeat_pre_vote(s: State, peer: int) -> bool:
    """Schedule a refused pre-vote again, since the peer may not have noticed the failure of the leader yet.

    :return: whether it was scheduled.
    """
    failover = _running(s)
    if failover is None:
        return False
    repeats = failover.repeats[peer]
    if repeats >= _REPEATS:
        return False

    failover.repeats[peer] += 1
    s.campaign.ask_again(peer, s.now + _step(s) * 2**repeats)
    return True


def _running(s: State) -> Failover | None:
    """Return the failover that is in progress, or None."""
    failover = s.failover
    if failover is None or failover.term != s.term or s.now >= failover.deadline:
        return None
    return failover


def _step(s: State) -> float:
    return s.config.election_timeout_min / _STEPS_PER_TIMEOUT
