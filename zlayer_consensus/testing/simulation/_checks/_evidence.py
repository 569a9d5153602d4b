"""Records what voters actually sent: votes, heartbeat replies and read index requests."""

from __future__ import annotations

from bisect import bisect_left
from collections.abc import Iterable

from ....raft import Membership


def quorum(membership: Membership, nodes: set[int]) -> bool:
    """Return whether these nodes are a majority, in both halves of a joint configuration."""
    halves = [half for half in (membership.voters, membership.outgoing) if half]
    return bool(halves) and all(2 * len(half & nodes) > len(half) for half in halves)


class _Leadership:
    """The messages that one leader exchanged in one term."""

    def __init__(self) -> None:
        self.rounds: list[int] = []
        self.moments: list[int] = []
        """The moment at which each of these rounds started."""
        self.acknowledged: dict[int, int] = {}
        """The latest round that each node has replied to."""
        self.configurations: list[tuple[int, Membership]] = []
        """The configurations that the leader used, each with the moment at which it took effect."""


class Evidence:
    """Collects votes and confirmations of leadership from the messages, to validate elections and reads.

    A *moment* is a count of messages. Simulated time would not do, since several events can have the same time.
    """

    def __init__(self) -> None:
        self.moment = 0
        """The current moment."""
        self._votes: dict[tuple[int, int], set[int]] = {}
        """The voters of each candidate, by (term, candidate)."""
        self._leaderships: dict[tuple[int, int], _Leadership] = {}
        """By (term, leader)."""
        self._read_requests: dict[int, dict[int, int]] = {}
        """By term: when each node last asked for a read index. Where it sent the request does not matter: a term has
        one leader, which may respond at another node's address."""

    def voted(self, term: int, voter: int, candidate: int) -> None:
        """Record a vote when it is sent or, for a candidate's own vote, when it is durable."""
        self._votes.setdefault((term, candidate), set()).add(voter)

    def elected(self, term: int, leader: int, configurations: Iterable[Membership]) -> str:
        """Return why an election is invalid, or an empty string if a quorum of any configuration voted for it."""
        voters = self._votes.get((term, leader), set())
        if any(quorum(each, voters) for each in configurations):
            return ""
        return f"was elected in term {term} by {sorted(voters)} only"

    def leads(self, term: int, leader: int, configuration: Membership) -> None:
        """Record that a leader uses a configuration from now on."""
        self._leaderships.setdefault((term, leader), _Leadership()).configurations.append((self.moment, configuration))

    def heartbeat_sent(self, term: int, leader: int, number: int) -> None:
        """Record that a leader sends a heartbeat.

        :param number: the number of its round.
        """
        self.moment += 1
        found = self._leaderships.setdefault((term, leader), _Leadership())
        if not found.rounds or found.rounds[-1] < number:
            found.rounds.append(number)
            found.moments.append(self.moment)

    def heartbeat_acknowledged(self, term: int, leader: int, number: int, voter: int) -> None:
        """Record that a follower replies to a heartbeat, in the leader's term."""
        found = self._leaderships.setdefault((term, leader), _Leadership())
        found.acknowledged[voter] = max(number, found.acknowledged.get(voter, 0))

    def read_index_requested(self, term: int, voter: int) -> None:
        """Record that a follower sends a read index request."""
        self.moment += 1
        self._read_requests.setdefault(term, {})[voter] = self.moment

    def confirms(self, since: int) -> bool:
        """Return whether a quorum has confirmed any leader after ``since``, as a read started then requires."""
        for (term, leader), found in reversed(self._leaderships.items()):
            at = bisect_left(found.moments, since + 1)
            nodes = {leader, *(voter for voter, moment in self._read_requests.get(term, {}).items() if moment > since)}
            if at < len(found.rounds):
                nodes |= {voter for voter, number in found.acknowledged.items() if number >= found.rounds[at]}
            began = [moment for moment, _ in found.configurations]
            first = max(0, bisect_left(began, since) - 1)
            if any(quorum(configuration, nodes) for _, configuration in found.configurations[first:]):
                return True
        return False
