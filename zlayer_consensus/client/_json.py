"""The client of the command line, which does not have the application's classes."""

from __future__ import annotations

from .._encoding.calls import ANY_IN_JSON
from ._calls import Calls
from ._cluster import ClusterClient


class JsonClient(ClusterClient):
    """Sends calls in JSON to whichever application a cluster runs. The node converts them, and their results."""

    async def call(self, call: bytes, is_query: bool, linearizable: bool = True) -> bytes:
        """Return the result of ``{"NAME": {"PARAMETER": ...}}``. A command is applied at most once."""
        calls, timeout = Calls(self._cluster.connection, ANY_IN_JSON), self._cluster.limit(None)
        response = await (calls.query(call, timeout, linearizable) if is_query else calls.propose(call, timeout))
        return response.body
