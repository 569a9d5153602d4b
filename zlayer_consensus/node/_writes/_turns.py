"""Keeps the backlog of one caller from delaying all others at the leader.

Nothing can overtake an entry in the log. So the leader appends only about as many entries as it applies in a short
time, which is the *window*. Further proposals wait here, and the leader takes them round-robin by session. Proposals
without a session count as one session. The order within a session never changes.

The leader alternates between this round-robin and the oldest waiting proposal. A node has one session for all its
callers, so with the round-robin alone, a hundred clients with one call each would leave the node a hundredth of the
entries. With the alternation, no proposal waits more than about twice as long as in the order of arrival.
"""

from __future__ import annotations

import math
from collections import OrderedDict, deque
from typing import Final

from .._execution._proposal import Proposal

_SECONDS: Final = 0.25
"""How long applying a whole window should take."""
_FIRST: Final = 32
"""The window at the start of a burst, when the cost of its commands is not known yet."""
_WAN_FACTOR: Final = 4
"""Multiplies both of these with the ``wan`` profile."""
_SMALLEST: Final = 4
"""Even slow commands are replicated while earlier ones are applied."""
_GROWTH: Final = 8
"""While proposals wait, each applied entry makes room for at most this many."""
_REFILL: Final = 0.75
"""Waiting proposals are appended when at most this share of the window is in use, because small batches cost more."""
_QUIET_SECONDS: Final = 1.0
"""A burst is over when the first window has been enough for this long."""


class Turns:
    """The proposals for which the window has no room yet.

    :param wan: whether the members are far apart. The window has to cover the entries on their way, too.
    """

    def __init__(self, wan: bool) -> None:
        self.held: OrderedDict[Proposal, None] = OrderedDict()
        """Oldest first."""
        self._sessions: OrderedDict[int, deque[Proposal]] = OrderedDict()
        """The same by session, in the order of their turns. No queue is empty."""
        self._takes_oldest = False
        factor = _WAN_FACTOR if wan else 1
        self._seconds = _SECONDS * factor
        self._first = _FIRST * factor
        self._window: float = self._first
        self._busy_at = -math.inf

    def applied(self, entries: int, seconds: float) -> None:
        """Adapt the window to a slice of the applier. One slow slice, as with a garbage collection, only halves it."""
        suitable = self._seconds * entries / seconds if seconds > 0 else math.inf
        most = self._window + (_GROWTH - 1) * entries if self.held else self._window
        self._window = max(_SMALLEST, self._window / 2, min(suitable, most))

    def room(self, unapplied: int, arrived: int, now: float) -> int:
        """Return how many entries may be appended after the ``unapplied`` ones, when new proposals have arrived."""
        if now > self._busy_at + _QUIET_SECONDS and not self.held:
            self._window = self._first
        if self.held or unapplied + arrived > min(self._window, self._first):
            self._busy_at = now
        if self.held and unapplied > _REFILL * self._window:
            return 0
        return int(self._window) - unapplied

    def hold(self, queue: deque[Proposal]) -> None:
        """Move proposals from a queue to their sessions."""
        for proposal in queue:
            self.held[proposal] = None
            session = proposal.entry.session
            if session not in self._sessions:
                self._sessions[session] = deque()
            self._sessions[session].append(proposal)
        queue.clear()

    def take(self) -> Proposal:
        """Remove and return the oldest proposal: once of all, and once of the session whose turn it is."""
        self._takes_oldest = not self._takes_oldest
        if self._takes_oldest:
            session = next(iter(self.held)).entry.session
        else:
            session = next(iter(self._sessions))
            self._sessions.move_to_end(session)

        proposal = self._sessions[session].popleft()
        del self.held[proposal]
        if not self._sessions[session]:
            del self._sessions[session]
        return proposal

    def take_all(self) -> list[Proposal]:
        """Remove and return all proposals, oldest first."""
        proposals = list(self.held)
        self.held.clear()
        self._sessions.clear()
        return proposals
