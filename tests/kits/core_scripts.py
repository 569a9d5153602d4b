"""Beginnings that several scripts of the core share."""

from __future__ import annotations

from typing import Any

from tests.kits.core_cluster import CoreCluster, Node, member
from zlayer_consensus.raft import AddLearner, ChangeVoters, LogId, VoteRequest

__all__ = ["CONFIG", "add_learners", "led", "numbers", "vote", "voters", "written"]

CONFIG = LogId(0, 1)
"""Where the bootstrapped log ends."""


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


def add_learners(c: CoreCluster, *ids: int) -> None:
    """Start blank nodes, and add them as learners."""
    for node_id in ids:
        if node_id not in c.nodes:
            c.add_blank(node_id)
        c.leader().change(f"add {node_id}", AddLearner(member(node_id)))
        c.advance(0.5)
        assert f"add {node_id}" in c.leader().done, c.leader().refused


def led(size: int = 3, *learners: int, **settings: Any) -> tuple[CoreCluster, Node]:
    """Return a cluster led by node 1 that has come to rest, with learners."""
    c = CoreCluster(size, **settings)
    leader = c.elect(1)
    c.advance(0.5)
    add_learners(c, *learners)
    return c, leader


def written(size: int = 3, commands: int = 6) -> CoreCluster:
    """Return a cluster led by node 1, with so many commands everywhere."""
    c = CoreCluster(size, leader=1)
    c[1].propose(*numbers(commands))
    c.advance(0.5)
    return c
