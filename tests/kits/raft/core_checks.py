"""The invariants that are checked after every step of a ``CoreCluster``."""

from __future__ import annotations

from collections.abc import Collection
from typing import TYPE_CHECKING, Any

from zlayer_consensus.raft import (
    AppendReply,
    AppendRequest,
    Entry,
    HeartbeatReply,
    HeartbeatRequest,
    Membership,
    Role,
    TimeoutNowRequest,
    VoteReply,
    VoteRequest,
)

if TYPE_CHECKING:
    from tests.kits.raft.core_cluster import Envelope, Node

__all__ = ["Checks", "is_quorum"]


def is_quorum(membership: Membership, ids: Collection[int]) -> bool:
    """Return whether ``ids`` has a majority of the voters, and of the outgoing voters if there are any (§6)."""
    halves = [half for half in (membership.voters, membership.outgoing) if half]
    return bool(membership.voters) and all(2 * len(half.intersection(ids)) > len(half) for half in halves)


class Checks:
    """The history of a cluster, and the checks against it.

    :ivar committed: every entry that any node has applied, by index.
    :ivar leaders: the leader of each term.
    :ivar check_durability: whether a committed entry has to be durable on a quorum; off where a test destroys disks.
    """

    def __init__(self) -> None:
        self.nodes: dict[int, Node] = {}
        self.committed: dict[int, Entry] = {}
        self.leaders: dict[int, int] = {}
        self.check_durability = True

    def check(self, node: Node) -> None:
        """Check one leader per term, leader completeness, the order of the indexes, and what counts as durable."""
        core = node.core
        snapshot = core.snapshot.last.index if core.snapshot else 0
        assert core.purged.index <= max(snapshot, 0) <= core.commit_index <= core.last.index, (
            "the indexes are out of order"
        )
        assert core.durable <= node.disk.safe(), f"node {node.id} wrongly considers entry {core.durable} durable"
        if core.role is not Role.LEADER:
            return
        if core.term not in self.leaders:
            self._check_leader_complete(node)
        known = self.leaders.setdefault(core.term, node.id)
        assert known == node.id, f"nodes {known} and {node.id} both led in term {core.term} (J-05)"
        if node.commit > max(self.committed, default=0) and self.check_durability:
            self._check_on_quorum(node)

    def _check_leader_complete(self, node: Node) -> None:
        for index, entry in self.committed.items():
            if index > node.disk.written.purged.index and entry.term < node.core.term:
                assert node.disk.written.term_at(index) == entry.term, f"leader {node.id} lacks entry {index}"

    def _check_on_quorum(self, leader: Node) -> None:
        have = {
            node.id
            for node in self.nodes.values()
            if node.disk.safe() >= leader.commit
            and node.disk.durable.term_at(leader.commit) in (None, leader.core.term_at(leader.commit))
        }
        assert is_quorum(leader.core.membership, have), f"entry {leader.commit} is only on {have}"

    def check_committed(self, node: Node, entry: Entry) -> None:
        """Check that no node applies a different entry at the same index."""
        known = self.committed.setdefault(entry.index, entry)
        assert known == entry, f"node {node.id} applied {entry.id} where {known.id} was committed"

    def check_send(self, node: Node, message: Any) -> None:
        """Check that the term and vote behind a request are durable (H-01)."""
        if isinstance(message, VoteRequest) and message.pre_vote:
            return
        if isinstance(message, VoteRequest | AppendRequest | HeartbeatRequest | TimeoutNowRequest):
            state = node.disk.durable.hard_state
            assert state.term >= message.term, f"node {node.id} sent {message} before its term was durable"
            assert state.term > message.term or state.voted_for == node.id, f"node {node.id} did not vote for itself"

    def check_backed(self, node: Node, request: Envelope | None, message: Any) -> None:
        """Check that everything a reply promises would survive a crash directly after it is sent (H-01)."""
        found = node.disk.durable
        if not isinstance(message, VoteReply | AppendReply | HeartbeatReply) or getattr(message, "pre_vote", False):
            return
        assert found.hard_state.term >= message.term, f"node {node.id} replied {message} in a term it may forget"
        if found.hard_state.term > message.term or request is None:
            return  # equivalent to a reply that was in flight when the term changed
        if isinstance(message, VoteReply) and message.granted:
            assert found.hard_state.voted_for == request.source, "the vote is not durable"
        if isinstance(message, AppendReply) and message.success and message.match > found.purged.index:
            sent = request.message
            terms = {sent.prev.index: sent.prev.term} | {entry.index: entry.term for entry in sent.entries}
            assert found.term_at(message.match) == terms[message.match], f"entry {message.match} is not durable"
            # A newer leader may be overwriting it, which is also equivalent to a reply that was in flight.
            assert message.match <= node.disk.safe() or node.core.term > message.term, "a crash may lose the entry"
