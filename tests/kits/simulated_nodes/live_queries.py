"""Follows a live query beside a test."""

from __future__ import annotations

from collections.abc import AsyncIterator
from typing import Any

import pytest
from twisted.internet.defer import CancelledError, Deferred

from zlayer_consensus.testing import Cluster


class Follower:
    """Collects the results of a ``watch`` with Twisted, and the error that ends it."""

    def __init__(self, results: AsyncIterator[Any]) -> None:
        self.results: list[Any] = []
        self.error: Exception | None = None
        self.cancel = Deferred.fromCoroutine(self._follow(results)).cancel

    async def _follow(self, results: AsyncIterator[Any]) -> None:
        try:
            async for each in results:
                self.results.append(each)
        except Exception as error:
            self.error = error


async def next_of(results: AsyncIterator[Any]) -> Any:
    return await anext(results)


def cancel_a_wait(cluster: Cluster, results: AsyncIterator[Any]) -> None:
    waiting = Deferred.fromCoroutine(next_of(results))
    waiting.cancel()
    with pytest.raises(CancelledError):
        cluster.wait(waiting)
