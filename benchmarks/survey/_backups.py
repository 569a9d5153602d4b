"""The life of a state at real nodes: snapshot, backup, restore, check, a new member, and a restart."""

from __future__ import annotations

import pickle
from functools import partial
from pathlib import Path
from typing import NamedTuple

from ._inputs import value_of
from ._processes import Nodes, own, zconsensus
from ._rows import Plan, Row, Rows, known

NEW_CLUSTER = ("--yes", "--node", "a", "--node", "b", "--node", "c")
"""Options of ``restore``."""


class _Empty(NamedTuple):
    """The processor times for a cluster without data."""

    reading: float
    snapshot: float
    joining: float
    starting: float


def rows(plan: Plan) -> Rows:
    """Yield the rows."""
    with Nodes(plan.directory / "empty", "stock", 1) as nodes:
        reading = min(nodes.spent(partial(nodes.run, 1, "read_items")) for _ in range(3))
        snapshot = _snapshot(nodes)
        nodes.start_joiner()
        empty = _Empty(reading, snapshot, nodes.spent(nodes.add_joiner), restart(nodes, 2, 1))

    for size in plan.sizes(5000, 200_000):
        yield from _of_state(plan.directory / str(size), size, plan.seed, empty)


def _snapshot(nodes: Nodes) -> float:
    return nodes.spent(partial(nodes.request, 1, "/v1/snapshot", {}))


def restart(nodes: Nodes, *running: int) -> float:
    """Kill the running nodes, and return the processor time that node 1 takes to start again."""
    nodes.kill(*running)
    nodes.start(1)
    return nodes.seconds()


def _of_state(directory: Path, size: int, seed: int, empty: _Empty) -> Rows:
    same = "the same without data"
    items = value_of("dataclasses by key", size, seed)
    dumps = own(partial(pickle.dumps, items), 2)
    loads = own(partial(pickle.loads, pickle.dumps(items)), 2)
    tool = zconsensus("restore", "--help", repeats=2)
    given = f"{size:,} dataclasses by key"
    backup = directory / "backup"

    # Digests would be taken at any time, and count for whichever row is being measured.
    with Nodes(directory, "stock", 1, digest_interval=0) as nodes:
        nodes.run(1, "fill", size, seed)
        copy = partial(nodes.spent, partial(nodes.run, 1, "read_items"))
        yield Row("read_state", "node, leader", given, copy, known(empty.reading + dumps + loads), f"{same} + pickle")

        snapshot = known(_snapshot(nodes))
        yield Row("snapshot", "HTTP", given, snapshot, known(empty.snapshot + dumps), f"{same} + pickle.dumps")

        nodes.run(1, "write", 1, 1)  # so that the backup needs a new snapshot
        before = nodes.seconds()
        saving = zconsensus("backup", backup, "--config", nodes.config()) + nodes.seconds() - before
        yield Row("backup", "zconsensus", given, known(saving), known(dumps + tool), "pickle.dumps + a command's start")

        application = nodes.application
        for feature, *words in (
            ("backup --verify", "backup", "--verify", backup),
            ("restore", "restore", backup, "--out", directory / "new", "--application", application, *NEW_CLUSTER),
            ("check", "check", application, backup),
            ("log replay --state", "log", "replay", backup, "--application", application, "--state"),
        ):
            ours = partial(zconsensus, *words)
            yield Row(feature, "zconsensus", given, ours, known(loads + tool), "pickle.loads + a command's start")

        nodes.start_joiner()
        adding = known(nodes.spent(nodes.add_joiner))
        yield Row("new member", "HTTP", given, adding, known(empty.joining + loads), f"{same} + pickle.loads")

        restarting = known(restart(nodes, 2, 1))
        yield Row("start", "twistd", given, restarting, known(empty.starting + loads), f"{same} + pickle.loads")
