"""Benchmark applications that propose commands in their node's process, like a program that embeds a node."""

from __future__ import annotations

import json
from collections.abc import Callable
from functools import partial
from typing import Any

from twisted.python.failure import Failure
from twisted.web.iweb import IRequest
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

import zlayer_consensus as zc
from tests.kits.applications import settings
from tests.kits.applications.configured import Total

from ._outstanding import COMMAND, Outstanding

__all__ = ["Run", "raw", "typed"]

_RETRY_SECONDS = 0.5


class Run(Resource):
    """POST ``[outstanding, seconds]`` proposes for this time, and responds with the summary.

    A command that fails is proposed again, and counted as ``failed``.
    """

    isLeaf = True

    def __init__(self, command: Callable[[], Any], node: Any) -> None:
        super().__init__()
        self._command = command
        self._node = node

    def render_POST(self, request: IRequest) -> int:
        count, seconds = json.load(request.content)

        def respond(summary: dict[str, float]) -> None:
            request.write(json.dumps(summary).encode())
            request.finish()

        failed = 0

        def propose(applied: Callable[[], None]) -> None:
            self._node.propose(self._command(), retry=True).addCallbacks(
                lambda _: applied(), retry, errbackArgs=(applied,)
            )

        def retry(_: Failure, applied: Callable[[], None]) -> None:
            nonlocal failed
            failed += 1
            self._node.clock.callLater(_RETRY_SECONDS, propose, applied)

        Outstanding(propose, count, seconds, lambda summary: respond(summary | {"failed": failed}))
        return NOT_DONE_YET


raw = zc.Application(Total, types=zc.declare_raft_types(bytes, int), resource=partial(Run, lambda: COMMAND))
"""A state machine whose commands are bytes, and need no conversion."""
typed = zc.Application(settings.make_machine, types=settings.TYPES, resource=partial(Run, lambda: settings.SET))
"""A state machine whose commands and results are dataclasses."""
