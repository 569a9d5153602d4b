"""Setup that several tests of the core share."""

from __future__ import annotations

from typing import Any

from tests.kits.raft.core_cluster import CoreCluster, Node, member
from zlayer_consensus.raft import AddLearner, ChangeVoters, LogId, VoteRequest

__all__ = [
    "CONFIG",
    "PAST_ELECTION_TIMEOUT",
    "UNTIL_CONSIDERED_DOWN",
    "add_learners",
    "cluster_with_commands",
    "elected_cluster",
    "numbers",
    "vote",
    "voters",
]

CONFIG = LogId(0, 1)
"""The position at which the bootstrapped log ends."""
PAST_ELECTION_TIMEOUT = 3.1
"""Seconds: just more than the longest election timeout, by default."""
UNTIL_CONSIDERED_DOWN = 3.5
"""Seconds after a crash by which the leader has heard nothing of the member for the longest election timeout."""


def numbers(count: int) -> list[bytes]:
    """Return that many different commands."""
    return [b"%d" % number for number in range(count)]


def voters(*ids: int, retain: bool = False, force: bool = False) -> ChangeVoters:
    """Return the change that makes these the voters."""
    return ChangeVoters(frozenset(ids), retain, force)


def vote(
    term: int, last: LogId = CONFIG, *, campaign: int = 1, pre: bool = False, transfer: bool = False
) -> VoteRequest:
    """Return a request for a vote."""
    return VoteRequest(term, last, campaign, pre, transfer)


def add_learners(cluster: CoreCluster, *ids: int) -> None:
    """Start blank nodes, and add them as learners."""
    for node_id in ids:
        if node_id not in cluster.nodes:
            cluster.add_blank(node_id)
        cluster.leader().change(f"add {node_id}", AddLearner(member(node_id)))
        cluster.advance(0.5)
        assert f"add {node_id}" in cluster.leader().done, cluster.leader().refused


def elected_cluster(size: int = 3, *learners: int, **settings: Any) -> tuple[CoreCluster, Node]:
    """Return an idle cluster with these learners, and its leader, which is node 1."""
    cluster = CoreCluster(size, **settings)
    leader = cluster.elect(1)
    cluster.advance(0.5)
    add_learners(cluster, *learners)
    return cluster, leader


def cluster_with_commands(size: int = 3, commands: int = 6) -> CoreCluster:
    """Return a cluster whose leader is node 1, with this many commands committed on every node."""
    cluster = CoreCluster(size, leader=1)
    cluster[1].propose(*numbers(commands))
    cluster.advance(0.5)
    return cluster
