"""A rolling deploy of three nodes, with ``status --wait`` after each."""

from __future__ import annotations

import os
import pickle
from collections.abc import Callable
from functools import cache, partial
from pathlib import Path

import zlayer_consensus
from tests.kits.applications.large_states import Job
from tests.kits.real_nodes.clusters import Checkout

from .._deploy import deploy, filled_nodes
from ._processes import own, seconds_of
from ._rows import Plan, Row, Rows

_MEMBERS = 3


def rows(plan: Plan) -> Rows:
    """Yield the rows."""
    empty = cache(partial(_deploy, plan.directory, 0))
    for size in plan.sizes(20_000, 1_000_000):
        ours = partial(_deploy, plan.directory, size)
        baseline = partial(_baseline, empty, size)
        explanation = "the same without data + pickle at each member"
        yield Row("rolling deploy", "twistd", f"{size:,} dataclasses by key", ours, baseline, explanation)


def _deploy(directory: Path, objects: int) -> float:
    """Return the processor time of the nodes and the commands during a deploy."""
    source = Path(zlayer_consensus.__file__).parent.parent
    with filled_nodes(f"{directory}/{objects}", str(source), objects) as nodes:
        before = _seconds(nodes)
        deploy(nodes)
        return _seconds(nodes) - before


def _seconds(nodes: Checkout) -> float:
    """Return the processor time of the running nodes, and of all child processes that have ended."""
    times = os.times()
    running = sum(seconds_of(nodes.pid(node)) for node in range(nodes.nodes))
    return running + times.children_user + times.children_system


def _baseline(empty: Callable[[], float], objects: int) -> float:
    jobs = {key: Job(f"job-{key}", "anna", 0, is_done=False) for key in range(objects)}
    return empty() + _MEMBERS * own(lambda: pickle.loads(pickle.dumps(jobs)))
