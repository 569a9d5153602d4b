"""Reports the progress of a snapshot to a client that waits for it, so that neither it nor a proxy gives up."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final, TypeVar

from twisted.internet.task import LoopingCall

from ..._http import STREAM_HEADERS
from ...node import ConsensusNode

_T = TypeVar("_T")
_HEADER: Final = b"x-zlayer-progress"
_RESPONSE_HEADERS: Final = {_HEADER: b"yes", b"content-type": b"application/octet-stream", **STREAM_HEADERS}
_INTERVAL: Final = 1.0


async def with_progress(request: Any, node: ConsensusNode, waiting: Awaitable[_T]) -> _T:
    """Wait for something that needs a snapshot. If the client has asked for it, report progress in lines of text.

    The first line starts the response, with status 200. The route's result, or its error, then follows as a line of
    JSON. A snapshot that hangs sends nothing, so the client's timeout ends the wait.
    """
    if request.getHeader(_HEADER) != b"yes":
        return await waiting

    last = node.serving.snapshot_progress

    def report() -> None:
        nonlocal last
        before = last
        last = node.serving.snapshot_progress
        if last in (before, ""):
            return

        if not request.startedWriting:
            for name, value in _RESPONSE_HEADERS.items():
                request.setHeader(name, value)
        request.write(f"node {node.node_id} {last}\n".encode())

    reporting = LoopingCall(report)
    reporting.clock = node.clock
    _ = reporting.start(_INTERVAL, now=False)
    try:
        return await waiting
    finally:
        reporting.stop()
