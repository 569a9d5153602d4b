"""The iterators of ``watch``, and what others do after a wait was cancelled."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred

import zlayer_consensus as zc
from zlayer_consensus import blocking, kv
from zlayer_consensus.errors import ClientClosed
from zlayer_consensus.testing import Cluster


@dataclass
class Filter:
    user: str


@dataclass
class Mail(zc.Replicated):
    last: dict[str, str] = field(default_factory=lambda: {"anna": "hello", "bert": "secret"})

    @zc.command
    def send(self, text: str) -> None:
        self.last["anna"] = text

    @zc.query
    def inbox(self, where: Filter) -> str:
        return self.last[where.user]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(Mail, 1) as made:
        yield made


async def next_of(results: AsyncIterator[Any]) -> Any:
    return await anext(results)


def cancel_a_wait(cluster: Cluster, results: AsyncIterator[Any]) -> None:
    waiting = Deferred.fromCoroutine(next_of(results))
    waiting.cancel()
    with pytest.raises(CancelledError):
        cluster.wait(waiting)


@pytest.mark.parametrize("has_client", [False, True])
def test_blocking_watch_keeps_its_arguments_and_goes_on_after_a_timeout(cluster: Cluster, has_client: bool) -> None:
    results = (cluster.client() if has_client else cluster).watch(Mail.inbox(where := Filter("anna")), timeout=1)
    where.user = "bert"
    assert next(results) == "hello"
    with pytest.raises(zc.DeadlineExceeded):
        next(results)
    cluster.propose(Mail.send("again"))
    assert next(results) == "again"


def test_watch_with_twisted_keeps_its_arguments_and_goes_on_after_a_cancelled_wait(cluster: Cluster) -> None:
    results = cluster.node().watch(Mail.inbox(where := Filter("anna")))
    assert cluster.wait(next_of(results)) == "hello"
    where.user = "bert"
    cancel_a_wait(cluster, results)
    cluster.propose(Mail.send("again"))
    assert cluster.wait(next_of(results)) == "again"


def test_watch_with_asyncio_has_one_reader_and_goes_on_after_a_cancelled_wait_until_closed(cluster: Cluster) -> None:
    async def run() -> None:
        results: Any = (client := cluster.aio_client()).watch(Mail.inbox(where := Filter("anna")))
        async with client, aclosing(results):
            assert await anext(results) == "hello"
            where.user = "bert"
            waiting = asyncio.create_task(next_of(results))
            await asyncio.sleep(0)
            with pytest.raises(RuntimeError, match="already waits"):
                await anext(results)
            waiting.cancel()
            await asyncio.wait([waiting])
            await client.propose(Mail.send("again"))
            assert await anext(results) == "again"
        assert await anext(results, None) is None

    asyncio.run(run())


def test_iterators_of_the_store_raise_after_a_cancelled_wait() -> None:
    with Cluster(kv.APPLICATION, 1) as cluster:
        client = kv.LocalClient(cluster.node())
        for items in (client.scan(), client.election("e").observe(), aiter(client.watch("k"))):
            cancel_a_wait(cluster, items)
            with pytest.raises(RuntimeError, match="has ended with CancelledError"):
                cluster.wait(next_of(items))
        cluster.wait(client.close())


def test_blocking_scan_raises_after_an_error_and_does_not_look_complete() -> None:
    with blocking.KeyValueClient(["127.0.0.1:1"]) as client:
        items = client.scan()
    with pytest.raises(ClientClosed):
        next(items)
    with pytest.raises(RuntimeError, match="has ended with ClientClosed"):
        next(items, None)
