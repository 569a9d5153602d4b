"""Chooses the session to evict from a full session table, without looking at every owner."""

from __future__ import annotations

from collections import OrderedDict
from typing import Final, TypeAlias

from sortedcontainers import SortedSet

_MAX_UNRANKED: Final = 64
"""How many owners may wait to be ranked again. So the commands of a few owners cause no sorting at all, and those of
many owners never leave much of it to a single eviction."""

_Rank: TypeAlias = tuple[int, int, int]
"""The negative number of an owner's sessions, and the time and the id of its least recently used one."""


class SessionOwners:
    """The sessions of each owner. The choice depends only on these, so it is the same after a snapshot was loaded."""

    def __init__(self) -> None:
        self._owned: dict[str, OrderedDict[int, int]] = {}
        """For each owner that has sessions, their times of last use by their ids, least recently used first."""
        self._rank_of: dict[str, _Rank] = {}
        self._ranks: SortedSet[_Rank] = SortedSet()
        self._unranked: set[str] = set()
        """The owners whose sessions have changed since they were ranked."""

    def use(self, owner: str, session: int, elapsed_ms: int) -> None:
        """Make a session, which may be new, the most recently used one of its owner."""
        owned = self._owned.get(owner)
        if owned is None:
            owned = OrderedDict()
            self._owned[owner] = owned
        owned[session] = elapsed_ms
        owned.move_to_end(session)
        if owner not in self._unranked:
            self._rank_later(owner)

    def remove(self, owner: str, session: int) -> None:
        """Forget a session."""
        owned = self._owned[owner]
        del owned[session]
        if not owned:
            del self._owned[owner]
        self._rank_later(owner)

    def next_to_evict(self) -> int:
        """Return the least recently used session of the owner with the most sessions.

        So a client that keeps registering sessions displaces only its own. Among owners with equally many, the session
        that has been idle longest is chosen, and then the one with the lowest id.
        """
        self._rank()
        _, _, session = self._ranks[0]
        return session

    def _rank_later(self, owner: str) -> None:
        self._unranked.add(owner)
        if len(self._unranked) > _MAX_UNRANKED:
            self._rank()

    def _rank(self) -> None:
        for owner in self._unranked:
            if owner in self._rank_of:
                self._ranks.remove(self._rank_of.pop(owner))

            owned = self._owned.get(owner)
            if owned is not None:
                session, last_ms = next(iter(owned.items()))
                rank = (-len(owned), last_ms, session)
                self._rank_of[owner] = rank
                self._ranks.add(rank)
        self._unranked.clear()
