"""A command beside idle leases, and the renewals of holders."""

from __future__ import annotations

import time
from functools import partial
from pathlib import Path

from .._leased import APPLICATION, RENEWALS_PER_TTL
from ._processes import Nodes
from ._rows import Plan, Row, Rows, known

_TTL = 6


def rows(plan: Plan) -> Rows:
    """Yield the rows."""
    seconds = 0.1 if plan.is_quick else 1.0
    with Nodes(plan.directory / "idle", APPLICATION, 3) as nodes:
        leader = nodes.leader()
        _command(nodes, leader, seconds)
        alone = known(_command(nodes, leader, seconds))

        leases = 0
        for size in plan.sizes(10, 10_000):
            leases = nodes.run(leader, "grant", size - leases)
            ours = partial(_command, nodes, leader, seconds)
            yield Row("command", "node, leader", f"beside {leases:,} idle leases", ours, alone, "the same without them")

    for size in plan.sizes(100, 1000):
        ours = partial(_renewal, plan.directory / str(size), size)
        yield Row("renewal", "while_leased", f"{size:,} holders at a follower", ours, alone, "a command in the leader")


def _command(nodes: Nodes, leader: int, seconds: float) -> float:
    """Return the processor time of a command."""
    before = nodes.seconds()
    count: int = nodes.run(leader, "write", seconds)["count"]
    return (nodes.seconds() - before) / count


def _renewal(directory: Path, holders: int) -> float:
    """Return the processor time of a renewal, from a period in which each holder renews once."""
    with Nodes(directory, APPLICATION, 3) as nodes:
        follower = nodes.leader() % 3 + 1
        nodes.run(follower, "hold", holders, _TTL)
        spent = nodes.spent(partial(time.sleep, _TTL / RENEWALS_PER_TTL))

        found = nodes.run(follower, "holders")
        if found != {"held": holders, "lost": 0}:
            raise RuntimeError(f"not all {holders} holders have kept their leases: {found}")
    return spent / holders
