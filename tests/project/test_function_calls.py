"""Budgets for the Python function calls that a call costs, which unlike times are the same in every run.

A count has the calls that the package makes or receives, in the client and in all three nodes. It leaves out the test
kit, and what libraries do inside. To print the present counts, with budgets to copy into this file::

    .venv/bin/python -m tests.project.test_function_calls

A budget is a tenth above its count. Lower it when the count falls, and raise it only for a good reason.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import cache, partial
from pathlib import Path
from types import FrameType
from typing import Any

import pytest
from twisted.internet.defer import Deferred, gatherResults
from twisted.web.client import Agent, HTTPConnectionPool
from twisted.web.iweb import IAgent

import zlayer_consensus
from tests.contrib.kits.applications.payments import InDatabase, InFields
from tests.kits.applications import settings
from zlayer_consensus import Application
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.replicated import Replicated, command, query
from zlayer_consensus.testing import Cluster

PYTHON = 3, 11
BUDGETS = {
    # The kind of call, and how many are made at once: the function calls for each.
    ("typed command", 1): 1007,
    ("typed command", 256): 288,
    ("put", 1): 1353,
    ("put", 256): 430,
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


def agent_for(cluster: Cluster[Any, Any, Any]) -> IAgent:
    network, _, _ = cluster._client_arguments(None)
    agent: IAgent = Agent.usingEndpointFactory(cluster.clock, network, HTTPConnectionPool(cluster.clock))
    return agent


@contextmanager
def caller(kind: str) -> Iterator[tuple[Cluster[Any, Any, Any], Callable[[], Deferred[Any]]]]:
    """Yield a cluster, and a function that makes one call: at a node, or through a client of the leader."""
    if kind == "typed command":
        with Cluster(Application(settings.make_machine, types=settings.TYPES)) as machines:
            yield machines, partial(machines.node().propose, settings.SET)
    elif kind in ("command", "command at a follower", "query"):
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


@cache
def is_product(filename: str) -> bool:
    package, parents = Path(zlayer_consensus.__file__).parent, Path(filename).parents
    return package in parents and package / "testing" not in parents


def count(kind: str, at_once: int) -> int:
    """Return the function calls for each of several calls that are made at once."""
    calls = 0

    def profile(frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        if event == "call":
            calls += is_product(frame.f_code.co_filename) or is_product((frame.f_back or frame).f_code.co_filename)

    with caller(kind) as (cluster, call):

        async def repeat(times: int) -> None:
            for _ in range(times):
                await gatherResults([call() for _ in range(at_once)])

        rounds = 30 if at_once == 1 else 2
        cluster.wait(repeat(rounds))  # opens sessions and connections, and fills caches
        gc.collect()  # or the finalizers of other tests would count
        before = sys.getprofile()
        sys.setprofile(profile)
        try:
            cluster.wait(repeat(rounds))
        finally:
            sys.setprofile(before)
    return calls // (rounds * at_once)


@pytest.mark.slow
@pytest.mark.skipif(sys.version_info[:2] != PYTHON, reason="each version of Python has other counts")
@pytest.mark.parametrize(
    ("kind", "at_once"),
    [pytest.param(kind, n, marks=[pytest.mark.slow] if " on " in kind and n > 1 else []) for kind, n in BUDGETS],
)
def test_call_stays_within_its_budget_of_function_calls(kind: str, at_once: int) -> None:
    calls, budget = count(kind, at_once), BUDGETS[kind, at_once]
    assert calls <= budget, f"a {kind} costs {calls} function calls with {at_once} at once, and its budget is {budget}"


if __name__ == "__main__":
    for case, present in BUDGETS.items():
        found = count(*case)
        print(f'    ("{case[0]}", {case[1]}): {found + found // 10},  # the count is {found}, the budget was {present}')
