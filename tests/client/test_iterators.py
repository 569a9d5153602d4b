"""The iterators of ``watch``, and what others do after a wait was cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import dataclass
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.applications.functions import function_application
from tests.kits.simulated_nodes.live_queries import cancel_a_wait, next_of
from zlayer_consensus.testing import Cluster


@dataclass
class Filter:
    user: str


@dataclass
class Send(zc.Command[None]):
    text: str


@dataclass
class Inbox(zc.Query[str]):
    where: Filter


def send(last: dict[str, str], command: Send) -> None:
    last["anna"] = command.text


MAIL = function_application(
    {"anna": "hello", "bert": "secret"},
    send,
    zc.declare_raft_types(Send, client_commands=Send, client_queries=Inbox),
    query=lambda last, query: last[query.where.user],
)


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(MAIL, 1) as made:
        yield made


@pytest.mark.parametrize("has_client", [False, True])
def test_blocking_watch_keeps_its_arguments_and_goes_on_after_a_timeout(cluster: Cluster, has_client: bool) -> None:
    results = (cluster.client() if has_client else cluster).watch(Inbox(where := Filter("anna")), timeout=1)
    where.user = "bert"
    assert next(results) == "hello"
    with pytest.raises(zc.DeadlineExceeded):
        next(results)
    cluster.propose(Send("again"))
    assert next(results) == "again"


def test_watch_with_twisted_keeps_its_arguments_and_goes_on_after_a_cancelled_wait(cluster: Cluster) -> None:
    results = cluster.node().watch(Inbox(where := Filter("anna")))
    assert cluster.wait(next_of(results)) == "hello"
    where.user = "bert"
    cancel_a_wait(cluster, results)
    cluster.propose(Send("again"))
    assert cluster.wait(next_of(results)) == "again"


def test_watch_with_asyncio_has_one_reader_and_goes_on_after_a_cancelled_wait_until_closed(cluster: Cluster) -> None:
    async def run() -> None:
        results: Any = (client := cluster.aio_client()).watch(Inbox(where := Filter("anna")))
        async with client, aclosing(results):
            assert await anext(results) == "hello"
            where.user = "bert"
            waiting = asyncio.create_task(next_of(results))
            await asyncio.sleep(0)
            with pytest.raises(RuntimeError, match="already waits"):
                await anext(results)
            waiting.cancel()
            await asyncio.wait([waiting])
            await client.propose(Send("again"))
            assert await anext(results) == "again"
        assert await anext(results, None) is None

    asyncio.run(run())
