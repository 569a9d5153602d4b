"""Decides which permanent losses a cluster can tolerate: a quorum must remain in every possible configuration."""

from __future__ import annotations

from collections.abc import Callable, Set

from ....raft import Membership
from .._base._time import Timeline
from ._checker import Checker

Voters = frozenset[int]
Change = Callable[[Voters], Voters]
"""The effect of an operation on the set of voters."""


class Quorums:
    """Tracks the configurations that are or may become committed, and the lost disks.

    :param checker: provides the committed log and all configurations.
    """

    def __init__(self, timeline: Timeline, checker: Checker) -> None:
        self._timeline = timeline
        self._checker = checker
        self.lost: dict[int, str] = {}
        """The hosts whose disks are lost, or may be, with the reasons. Nothing that they made durable counts."""
        self.moving = 0
        """The host whose new address is not committed yet, or 0."""
        self.outdated = 0
        """How many nodes have run on an outdated disk."""
        self._changes: list[tuple[float, Change]] = []

    # Configurations

    def committed(self) -> Membership:
        """Return the newest configuration that is committed; an empty one before the first."""
        checker = self._checker
        log = checker.committed
        found = [at for at in checker.configs if at.index <= len(log) and log[at.index - 1][0] == at.term]
        if not found:
            return Membership()
        newest = max(found, key=lambda at: at.index)
        return checker.configs[newest]

    def removed(self, node_id: int) -> bool:
        """Return whether a node was removed from the cluster permanently."""
        return node_id in self.committed().tombstones

    def changing(self, change: Change, seconds: float) -> None:
        """Record the start of an operation that may take effect within ``seconds``."""
        self._changes.append((self._timeline.now + seconds, change))

    def changed(self, change: Change) -> None:
        """Record that an operation has taken effect, or never will."""
        self._changes = [each for each in self._changes if each[1] is not change]

    def changes_under_way(self) -> int:
        """Return how many operations may still take effect."""
        now = self._timeline.now
        self._changes = [each for each in self._changes if each[0] > now]
        return len(self._changes)

    def busy(self) -> bool:
        """Return whether no further operation may start.

        At most two may be pending, to bound the number of possible configurations. None may start after a node has run
        on an outdated disk: a new member does not know the run ids of the others, and might accept that node.
        """
        return self.changes_under_way() >= 2 or self.outdated > 0

    def possible(self) -> list[Membership]:
        """Return every configuration that a leader may have: the committed one, and all that are not committed."""
        checker = self._checker
        return [
            self.committed(),
            *(config for at, config in checker.configs.items() if at.index > len(checker.committed)),
        ]

    def _voters(self, missing: Set[int], changes: list[Change]) -> list[Voters]:
        """Return all sets of voters that may count, now or after the pending operations."""
        found: dict[Voters, None] = {}
        for config in self.possible():
            for half in (config.voters, config.outgoing, config.voters | (config.auto_promote & missing)):
                found[half] = None
        for first in changes:
            for voters in list(found):
                found[first(voters)] = None
                for second in changes:
                    found[second(first(voters))] = None
        return [voters for voters in found if voters]

    def tolerates(self, missing: Set[int], *more: Change) -> bool:
        """Return whether the cluster can tolerate losing the missing hosts, also after any of these changes."""
        self.changes_under_way()
        changes = [*(change for _, change in self._changes), *more]
        return all(2 * len(voters - missing) > len(voters) for voters in self._voters(missing, changes))

    # Losses

    def can_lose(self, node_id: int) -> bool:
        """Return whether the cluster can tolerate losing this disk. Before its first commit, it cannot."""
        return bool(self.committed().voters) and self.tolerates({*self.lost, node_id})

    def lose(self, node_id: int, why: str) -> None:
        """Record that a disk is lost."""
        self.lost[node_id] = why

    def found(self, node_id: int) -> None:
        """Record that a disk is back, or was not lost after all."""
        self.lost.pop(node_id, None)
