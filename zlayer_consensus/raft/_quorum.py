"""Majorities (§5.3, §5.4.2), also in joint configurations (§6, J-64).

A decision in a joint configuration needs a majority of the incoming *and* of the outgoing voters.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping

from ._membership import Membership


def majority(count: int) -> int:
    """Return how many of ``count`` voters are more than half."""
    return count // 2 + 1


def _halves(membership: Membership) -> tuple[frozenset[int], ...]:
    """Return the sets of voters that each need a majority: two in a joint configuration, and otherwise one."""
    if membership.outgoing:
        return (membership.voters, membership.outgoing)
    return (membership.voters,)


def has_quorum(membership: Membership, ids: Collection[int]) -> bool:
    """Return whether ``ids`` include a majority of each set of voters; false if there are no voters."""
    if not membership.voters:
        return False
    return all(len(half.intersection(ids)) >= majority(len(half)) for half in _halves(membership))


def is_lost(membership: Membership, refused: Collection[int]) -> bool:
    """Return whether the members in ``refused`` make a majority impossible."""
    return any(len(half.difference(refused)) < majority(len(half)) for half in _halves(membership))


def agreed_index(membership: Membership, match: Mapping[int, int]) -> int:
    """Return the greatest index that a majority of each set of voters has reached; 0 without voters.

    :param match: the index that each voter has reached; 0 for those that are missing.
    """
    if not membership.voters:
        return 0

    agreed = []
    for half in _halves(membership):
        highest_first = sorted([match.get(voter, 0) for voter in half], reverse=True)
        agreed.append(highest_first[majority(len(half)) - 1])
    return min(agreed)
