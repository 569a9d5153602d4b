"""Benchmark applications that propose commands in their node's process, like a program that embeds a node."""

from __future__ import annotations

import json
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import partial
from typing import Any

from twisted.python.failure import Failure
from twisted.web.iweb import IRequest
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

from tests.kits.application import Total
from tests.kits.functions import function_application
from zlayer_consensus import Application, declare_raft_types

from ._outstanding import COMMAND, Outstanding

__all__ = ["Bucket", "Run", "Verdict", "application", "limiter"]

_RETRY_SECONDS = 0.5


class Run(Resource):
    """POST ``[outstanding, seconds]`` proposes for this time, and responds with the summary.

    A command that fails is proposed again, and counted as ``failed``.

    POST ``[number]`` proposes that number as a ``Fill``.
    """

    isLeaf = True

    def __init__(self, command: Callable[[], Any], node: Any) -> None:
        super().__init__()
        self._command = command
        self._node = node

    def render_POST(self, request: IRequest) -> int:
        count, *seconds = json.load(request.content)

        def respond(summary: dict[str, float]) -> None:
            request.write(json.dumps(summary).encode())
            request.finish()

        if not seconds:
            self._node.propose(Fill(count)).addCallback(lambda _: respond({"count": count}))
            return NOT_DONE_YET
        failed = 0

        def propose(applied: Callable[[], None]) -> None:
            self._node.propose(self._command()).addCallbacks(lambda _: applied(), retry, errbackArgs=(applied,))

        def retry(_: Failure, applied: Callable[[], None]) -> None:
            nonlocal failed
            failed += 1
            self._node.clock.callLater(_RETRY_SECONDS, propose, applied)

        Outstanding(propose, count, seconds[0], lambda summary: respond(summary | {"failed": failed}))
        return NOT_DONE_YET


@dataclass(frozen=True)
class Hit:
    key: str
    cost: int = 1


@dataclass(frozen=True)
class Fill:
    """Adds ``count`` buckets."""

    count: int


@dataclass(frozen=True)
class Verdict:
    allowed: bool
    left: float


@dataclass
class Bucket:
    tokens: float
    updated: int
    hits: int = 0


@dataclass
class Limiter:
    buckets: dict[str, Bucket] = field(default_factory=lambda: {"user": Bucket(1e9, 0)})


def _limit(state: Limiter, command: Hit | Fill) -> Verdict:
    bucket = state.buckets["user"]
    if isinstance(command, Hit):
        bucket.tokens -= command.cost
    else:
        first = len(state.buckets)
        state.buckets |= {f"user-{n}": Bucket(n / 3, 1000 * n, n) for n in range(first, first + command.count)}
    return Verdict(bucket.tokens > 0, bucket.tokens)


_HIT = Hit("user", 2)
application = Application(Total, types=declare_raft_types(bytes, int), resource=partial(Run, lambda: COMMAND))
limiter = function_application(
    Limiter(), _limit, types=declare_raft_types(Hit | Fill, Verdict), resource=partial(Run, lambda: _HIT)
)
