"""Budgets for the Python function calls that a call of the store or a class costs; see ``tests.kits.function_calls``.

To print the present counts, with budgets to copy into this file::

    .venv/bin/python -m tests.contrib.test_function_calls
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

import pytest

from tests.contrib.kits.applications.payments import InDatabase, InFields
from tests.kits.function_calls import ClusterAndCall, agent_for, count, needs_counted_python, print_budgets
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.replicated import Replicated, command, query
from zlayer_consensus.testing import Cluster

BUDGETS = {
    # The kind of call, and how many are made at once: the function calls for each.
    ("put", 1): 1353,
    ("put", 256): 510,
    ("get", 1): 869,
    ("get", 256): 216,
    ("command", 1): 1362,
    ("command", 256): 262,
    ("command at a follower", 1): 1711,
    ("command at a follower", 256): 338,
    ("query", 1): 609,
    ("query", 256): 114,
    ("payment on fields", 1): 1752,
    ("payment on fields", 256): 502,
    ("payment on SQLite", 1): 1917,
    ("payment on SQLite", 256): 584,
    ("lookup on fields", 1): 966,
    ("lookup on fields", 256): 268,
    ("lookup on SQLite", 1): 982,
    ("lookup on SQLite", 256): 257,
}
ACCOUNTS = 1024
"""Each call has another account, so that it finds nothing in a cache."""


@dataclass
class Counter(Replicated):
    value: int = 0

    @command
    def add(self, amount: int) -> int:
        self.value += amount
        return self.value

    @query
    def read(self) -> int:
        return self.value


@contextmanager
def caller(kind: str) -> Iterator[ClusterAndCall]:
    """Yield a cluster, and a function that makes one call: at a node, or through a client of the leader."""
    if kind in ("command", "command at a follower", "query"):
        with Cluster(Counter) as counters:
            node = counters.node(counters.wait_for_leader() % 3 + 1) if "follower" in kind else counters.node()
            yield counters, lambda: node.query(Counter.read()) if kind == "query" else node.propose(Counter.add(1))
    elif kind in ("put", "get"):
        with Cluster(kv.APPLICATION) as store:
            keys = kv.KeyValueClient(store.clock, [store.node().client_address], agent=agent_for(store))
            store.wait(keys.put("key", "value"))
            yield store, lambda: keys.put("key", "value") if kind == "put" else keys.get("key")
            store.wait(keys.close())
    else:
        bank: Any = InDatabase if kind.endswith("SQLite") else InFields
        with Cluster[Any, Any, Any](bank) as cluster:
            addresses, numbers = [cluster.node().client_address], iter(range(ACCOUNTS))
            client = ApplicationClient[Any, Any](cluster.clock, bank, addresses, agent=agent_for(cluster))
            cluster.propose(bank.open(0, ACCOUNTS))
            if kind.startswith("payment"):
                yield cluster, lambda: client.propose(bank.pay(next(numbers), 100, "an invoice"))
            else:
                yield cluster, lambda: client.query(bank.lookup(next(numbers)))
            cluster.wait(client.close())


@pytest.mark.slow
@needs_counted_python
@pytest.mark.parametrize(("kind", "at_once"), BUDGETS)
def test_call_stays_within_its_budget_of_function_calls(kind: str, at_once: int) -> None:
    calls, budget = count(caller(kind), at_once), BUDGETS[kind, at_once]
    assert calls <= budget, f"a {kind} costs {calls} function calls with {at_once} at once, and its budget is {budget}"


if __name__ == "__main__":
    print_budgets(BUDGETS, caller)
