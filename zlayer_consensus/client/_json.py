"""The client of the command line, which does not have the application's classes."""

from __future__ import annotations

import json
from collections.abc import Mapping
from typing import Any
from urllib.parse import urlencode

from .._encoding.calls import ANY_IN_JSON
from ._calls import Calls
from ._cluster import ClusterClient
from ._driver import JSON, Request
from ._members import Retry


class JsonClient(ClusterClient):
    """Sends calls in JSON to whichever application a cluster runs. The node converts them, and their results."""

    async def call(self, call: bytes, is_query: bool, linearizable: bool = True) -> bytes:
        """Return the result of ``{"NAME": {"PARAMETER": ...}}``. A command is applied at most once."""
        calls, timeout = Calls(self._cluster.connection, ANY_IN_JSON), self._cluster.limit(None)
        response = await (calls.query(call, timeout, linearizable) if is_query else calls.propose(call, timeout))
        return response.body

    async def get(self, path: str, options: Mapping[str, object]) -> Any:
        """Return the JSON at a path. Options that are None are left out."""
        query = urlencode({name: value for name, value in options.items() if value is not None})
        return (await self._cluster.send(Request("GET", f"{path}?{query}", waits=True), None, Retry.ALWAYS)).json

    async def post(self, path: str, body: object, is_repeatable: bool = False) -> Any:
        """Send JSON, and return that of the response. Unless it is repeatable, it takes effect at most once."""
        request = Request("POST", path, json.dumps(body).encode(), JSON, waits=True, is_long=True)
        return (await self._cluster.send(request, None, Retry.ALWAYS if is_repeatable else Retry.UNLESS_DONE)).json
