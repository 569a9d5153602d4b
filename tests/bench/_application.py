"""The application whose commands are proposed in the process of its node, as a program does that embeds one."""

from __future__ import annotations

import json
from typing import Any

from twisted.web.iweb import IRequest
from twisted.web.resource import Resource
from twisted.web.server import NOT_DONE_YET

from tests.kits.application import Total
from zlayer_consensus import Application, declare_raft_types

from ._outstanding import COMMAND, Outstanding

__all__ = ["application"]


class _Run(Resource):
    """POST ``[outstanding, seconds]`` proposes for this time, and answers with the summary."""

    isLeaf = True

    def __init__(self, node: Any) -> None:
        super().__init__()
        self._node = node

    def render_POST(self, request: IRequest) -> int:
        count, seconds = json.load(request.content)

        def answer(summary: dict[str, float]) -> None:
            request.write(json.dumps(summary).encode())
            request.finish()

        # A command that fails is never followed by another one, so the run does not end, and the caller notices.
        Outstanding(
            lambda applied: self._node.propose(COMMAND).addCallback(lambda _: applied()), count, seconds, answer
        )
        return NOT_DONE_YET


application = Application(Total, types=declare_raft_types(bytes, int), resource=_Run)
