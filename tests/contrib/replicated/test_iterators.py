"""The iterators of ``watch`` for the queries of a class, whose calls hold their arguments in another way."""

from __future__ import annotations

import asyncio
from collections.abc import Iterator
from contextlib import aclosing
from dataclasses import dataclass, field
from typing import Any

import pytest

import zlayer_consensus as zc
from tests.kits.simulated_nodes.live_queries import cancel_a_wait, next_of
from zlayer_consensus.contrib import replicated
from zlayer_consensus.testing import Cluster


@dataclass
class Filter:
    user: str


@dataclass
class Mail(replicated.Replicated):
    last: dict[str, str] = field(default_factory=lambda: {"anna": "hello", "bert": "secret"})

    @replicated.command
    def send(self, text: str) -> None:
        self.last["anna"] = text

    @replicated.query
    def inbox(self, where: Filter) -> str:
        return self.last[where.user]


@pytest.fixture
def cluster() -> Iterator[Cluster]:
    with Cluster(Mail, 1) as made:
        yield made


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
