"""Reports the progress of a snapshot to a client that waits for it, so that neither it nor a proxy gives up."""

from __future__ import annotations

from collections.abc import Awaitable
from typing import Any, Final, TypeVar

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

    reporter = _Reporter(request, node)
    try:
        return await waiting
    finally:
        reporter.stop()


class _Reporter:
    """Writes a line each second if the snapshot has made progress. Once stopped, it is in no reference cycle."""

    def __init__(self, request: Any, node: ConsensusNode) -> None:
        self._request = request
        self._node = node
        self._timer = node.clock.callLater(_INTERVAL, self._report, node.serving.snapshot_progress)

    def stop(self) -> None:
        """Write no more lines."""
        self._timer.cancel()

    def _report(self, before: str) -> None:
        progress = self._node.serving.snapshot_progress
        self._timer = self._node.clock.callLater(_INTERVAL, self._report, progress)
        if progress in (before, ""):
            return

        if not self._request.startedWriting:
            for name, value in _RESPONSE_HEADERS.items():
                self._request.setHeader(name, value)
        self._request.write(f"node {self._node.node_id} {progress}\n".encode())
