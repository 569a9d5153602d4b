"""Commands and queries of both kinds of class. The nodes of another checkout can run this file, too."""

from __future__ import annotations

import json
import random
import time
from collections import Counter
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred, gatherResults
from twisted.internet.task import deferLater
from twisted.web.iweb import IRequest
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

import zlayer_consensus as zc
from tests.programs.bench._outstanding import Outstanding
from zlayer_consensus.sqlite import ReplicatedDatabase

__all__ = ["database", "fields"]


def _compute(seconds: float) -> None:
    end = time.perf_counter() + seconds
    while time.perf_counter() < end:
        pass


@dataclass
class Bucket:
    tokens: float
    hits: int = 0


@dataclass
class InFields(zc.Replicated):
    buckets: dict[int, Bucket] = field(default_factory=dict)

    @zc.command
    def fill(self, first: int, end: int) -> None:
        self.buckets.update((number, Bucket(1e9)) for number in range(first, end))

    @zc.command
    def take(self, number: int) -> float:
        bucket = self.buckets[number]
        bucket.tokens -= 1
        bucket.hits += 1
        return bucket.tokens

    @zc.query
    def left(self, number: int) -> float:
        return self.buckets[number].tokens

    @zc.command
    def work(self, seconds: float) -> None:
        _compute(seconds)

    @zc.query
    def look(self, seconds: float) -> None:
        _compute(seconds)


class InDatabase(ReplicatedDatabase):
    migrations = {1: "CREATE TABLE buckets (id INTEGER PRIMARY KEY, tokens REAL, hits INTEGER)"}

    @zc.command
    def fill(self, first: int, end: int) -> None:
        self.db.executemany("INSERT INTO buckets VALUES (?, 1e9, 0)", ([number] for number in range(first, end)))

    @zc.command
    def take(self, number: int) -> float:
        sql = "UPDATE buckets SET tokens = tokens - 1, hits = hits + 1 WHERE id = ? RETURNING tokens"
        return float(self.db.execute(sql, [number]).fetchone()[0])

    @zc.query
    def left(self, number: int) -> float:
        return float(self.db.execute("SELECT tokens FROM buckets WHERE id = ?", [number]).fetchone()[0])


class Calls(Resource):
    """POST ``["fill", first, end]`` adds buckets. ``[method, buckets, outstanding, seconds]`` measures calls.

    ``["work", cost, per_second, seconds]`` proposes slow commands at a fixed rate, and counts their outcomes.
    ``"look"`` does the same with queries.
    """

    isLeaf = True

    def __init__(self, kind: Any, node: Any) -> None:
        super().__init__()
        self._kind = kind
        self._node = node

    def render_POST(self, request: IRequest) -> int:
        method, *arguments = json.load(request.content)
        send = self._node.query if method in ("left", "look") else partial(self._node.propose, retry=True)
        make = getattr(self._kind, method)
        failed = 0

        def respond(summary: dict[str, float]) -> None:
            request.write(json.dumps(summary | {"failed": failed}).encode())
            request.finish()

        def call(done: Callable[[], None]) -> None:
            send(make(random.randrange(arguments[0]))).addCallbacks(lambda _: done(), lambda _: repeat(done))

        def repeat(done: Callable[[], None]) -> None:
            nonlocal failed
            failed += 1
            self._node.clock.callLater(0.01, call, done)

        if method == "fill":
            send(make(*arguments)).addCallback(lambda _: respond({}))
        elif method in ("work", "look"):
            _ = Deferred.fromCoroutine(self._overload(lambda: send(make(arguments[0])), *arguments[1:])).addCallback(
                respond
            )
        else:
            Outstanding(call, arguments[1], arguments[2], respond)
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


fields = zc.Application(InFields, resource=partial(Calls, InFields))
database = zc.Application(InDatabase, resource=partial(Calls, InDatabase))
