"""An application that overloads itself. The nodes of another checkout can run this file, too."""

from __future__ import annotations

import json
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater
from twisted.web.iweb import IRequest
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

import zlayer_consensus as zc
from zlayer_consensus.contrib import replicated

__all__ = ["application"]


def _compute(seconds: float) -> None:
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass


@dataclass
class Slow(replicated.Replicated):
    @replicated.command
    def work(self, seconds: float) -> None:
        _compute(seconds)

    @replicated.query
    def look(self, seconds: float) -> None:
        _compute(seconds)


class Calls(Resource):
    """POST ``["work", cost, per_second, seconds]`` proposes slow commands at a fixed rate, and counts their outcomes.

    ``"look"`` does the same with queries.
    """

    isLeaf = True

    def __init__(self, node: Any) -> None:
        super().__init__()
        self._node = node

    def render_POST(self, request: IRequest) -> int:
        method, cost, per_second, seconds = json.load(request.content)
        send = self._node.query if method == "look" else partial(self._node.propose, retry=True)

        async def respond() -> None:
            outcomes = await self._overload(lambda: send(getattr(Slow, method)(cost)), per_second, seconds)
            request.write(json.dumps(outcomes).encode())
            request.finish()

        _ = Deferred.fromCoroutine(respond())
        return NOT_DONE_YET

    async def _overload(self, call: Callable[[], Any], per_second: int, seconds: float) -> dict[str, float]:
        clock, calls = self._node.clock, list[Deferred[str]]()
        started = clock.seconds()
        while (now := clock.seconds() - started) < seconds:
            while len(calls) < now * per_second:
                calls.append(call().addCallbacks(lambda _: "ok", lambda failure: failure.type.__name__))
            await deferLater(clock, 0.01)
        outcomes = Counter(await gatherResults(calls))
        return {
            "per_second": outcomes["ok"] / (clock.seconds() - started),
            "refused": outcomes["Overloaded"],
            "unknown": outcomes["OutcomeUnknown"],
            "other": len(calls) - outcomes["ok"] - outcomes["Overloaded"] - outcomes["OutcomeUnknown"],
        }


application = zc.Application(Slow, resource=Calls)
