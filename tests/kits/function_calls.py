"""Counts the Python function calls that a call costs, which unlike times are the same in every run.

A count has the calls that the package makes or receives, in the client and in all three nodes. It leaves out the test
kit, and what libraries do inside. A budget is a tenth above its count. Lower it when the count falls, and raise it only
for a good reason.
"""

from __future__ import annotations

import gc
import sys
from collections.abc import Callable, Mapping
from contextlib import AbstractContextManager
from functools import cache
from pathlib import Path
from types import FrameType
from typing import Any, TypeAlias

import pytest
from twisted.internet.defer import Deferred, gatherResults
from twisted.web.client import HTTPConnectionPool
from twisted.web.iweb import IAgent

import zlayer_consensus
from zlayer_consensus.testing import Cluster

PYTHON = 3, 11
needs_counted_python = pytest.mark.skipif(
    sys.version_info[:2] != PYTHON, reason="each version of Python has other counts"
)

ClusterAndCall: TypeAlias = tuple[Cluster[Any, Any, Any], Callable[[], Deferred[Any]]]
Caller: TypeAlias = AbstractContextManager[ClusterAndCall]


def agent_for(cluster: Cluster[Any, Any, Any]) -> IAgent:
    network, _, _ = cluster._client_arguments(None)
    return network.agent(pool=HTTPConnectionPool(cluster.clock))


@cache
def is_product(filename: str) -> bool:
    package, parents = Path(zlayer_consensus.__file__).parent, Path(filename).parents
    return package in parents and package / "testing" not in parents


def count(caller: Caller, at_once: int) -> int:
    """Return the function calls for each of several calls that are made at once."""
    calls = 0

    def profile(frame: FrameType, event: str, _argument: object) -> None:
        nonlocal calls
        if event == "call":
            calls += is_product(frame.f_code.co_filename) or is_product((frame.f_back or frame).f_code.co_filename)

    with caller as (cluster, call):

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


def print_budgets(budgets: Mapping[tuple[str, int], int], caller: Callable[[str], Caller]) -> None:
    """Print the present counts, with budgets to copy."""
    for (kind, at_once), present in budgets.items():
        found = count(caller(kind), at_once)
        print(f'    ("{kind}", {at_once}): {found + found // 10},  # the count is {found}, the budget was {present}')
