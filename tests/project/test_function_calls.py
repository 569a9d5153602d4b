"""Budgets for the Python function calls that a call of a state machine costs; see ``tests.kits.function_calls``.

To print the present counts, with budgets to copy into this file::

    .venv/bin/python -m tests.project.test_function_calls
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from typing import Any

import pytest

from tests.kits.applications import keys, settings
from tests.kits.function_calls import ClusterAndCall, agent_for, count, needs_counted_python, print_budgets
from zlayer_consensus import Application, Batcher, FunctionStateMachine, declare_raft_types
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.testing import Cluster

BUDGETS = {
    # The kind of call, and how many are made at once: the function calls for each.
    ("typed command", 1): 1007,
    ("typed command", 256): 293,
    ("typed command at a follower", 1): 1356,
    ("typed command at a follower", 256): 416,
    ("command of a client", 1): 1265,
    ("command of a client", 256): 412,
    ("query of a client", 1): 850,
    ("query of a client", 256): 206,
    ("packed write", 64): 45,
    ("packed write", 1000): 24,  # the count itself, so that one more call for each item fails
}


@dataclass(frozen=True)
class Item:
    data: bytes


@dataclass(frozen=True)
class Batch:
    items: list[Item]


BATCHES = Application(
    lambda: FunctionStateMachine({}, lambda _state, batch: [len(each.data) for each in batch.items]),
    types=declare_raft_types(Batch, list[int]),
)


@contextmanager
def caller(kind: str) -> Iterator[ClusterAndCall]:
    """Yield a cluster, and a function that makes one call: at a node, or through a client of the leader."""
    if kind.startswith("typed command"):
        with Cluster(Application(settings.make_machine, types=settings.TYPES)) as machines:
            node_id = machines.wait_for_leader()
            if kind.endswith("at a follower"):
                node_id = node_id % 3 + 1
            yield machines, partial(machines.node(node_id).propose, settings.SET)
    elif kind == "packed write":
        with Cluster(BATCHES) as batches:
            leader = batches.node(batches.wait_for_leader())
            add = Batcher(lambda items: leader.propose(Batch(items)), clock=batches.clock)
            yield batches, lambda: add(Item(bytes(100)))
    else:
        with Cluster(keys.KEYS) as cluster:
            addresses = [cluster.node().client_address]
            client = ApplicationClient[Any, Any](cluster.clock, keys.KEYS, addresses, agent=agent_for(cluster))
            put = keys.Put(b"key", b"value")
            cluster.propose(put)
            if kind == "command of a client":
                yield cluster, partial(client.propose, put)
            else:
                yield cluster, partial(client.query, keys.Get(b"key"))
            cluster.wait(client.close())


@pytest.mark.slow
@needs_counted_python
@pytest.mark.parametrize(("kind", "at_once"), BUDGETS)
def test_call_stays_within_its_budget_of_function_calls(kind: str, at_once: int) -> None:
    calls, budget = count(caller(kind), at_once), BUDGETS[kind, at_once]
    assert calls <= budget, f"a {kind} costs {calls} function calls with {at_once} at once, and its budget is {budget}"


if __name__ == "__main__":
    print_budgets(BUDGETS, caller)
