"""The client of the command line, which does not have the application's classes."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Callable, Mapping
from typing import Any, TypeVar
from urllib.parse import urlencode

from .._calls.protocol import ANY_IN_JSON
from ._calls import Calls
from ._cluster import ClusterClient
from ._drivers._driver import JSON, Request
from ._drivers._responses import Response, json_as
from ._live_queries import LiveQueries
from ._members import Retry

_T = TypeVar("_T")


class JsonClient(ClusterClient):
    """Sends calls in JSON to whichever application a cluster runs. The node converts them, and their results."""

    async def call(self, call: bytes, is_query: bool, stale: bool = False) -> Any:
        """Return the result of ``{"NAME": {"PARAMETER": ...}}``. A command is applied at most once."""
        calls = Calls(self._cluster.connection, ANY_IN_JSON)
        timeout = self._cluster.limit(None)
        if is_query:
            return await calls.query(call, timeout, stale, _any_json)
        return await calls.propose(call, timeout, _any_json)

    async def watch(self, call: bytes) -> AsyncIterator[Any]:
        """Yield the result of such a query, and then each different one."""
        members = self._cluster.connection
        known = b""
        live = LiveQueries(members, Calls(members, ANY_IN_JSON))
        while True:
            known, data = await live.next_result(call, known, None)
            yield json.loads(data)

    def report_progress(self, on_progress: Callable[[str], object]) -> None:
        """Call a function with each line of progress, whenever a call waits for a snapshot."""
        self._cluster.on_progress = on_progress

    async def get(self, path: str, options: Mapping[str, object], kind: type[_T]) -> _T:
        """Return the JSON at a path, as a ``kind``. Options that are None are left out."""
        query = urlencode({name: value for name, value in options.items() if value is not None})
        request = Request("GET", f"{path}?{query}", waits=True)
        return await self._cluster.send(request, None, Retry.ALWAYS, json_as(kind))

    async def post(self, path: str, body: object, kind: type[_T], is_repeatable: bool = False) -> _T:
        """Send JSON, and return the response as a ``kind``. Unless it is repeatable, it takes effect at most once."""
        request = Request("POST", path, json.dumps(body).encode(), JSON, waits=True, is_long=True)
        retry = Retry.ALWAYS if is_repeatable else Retry.UNLESS_DONE
        return await self._cluster.send(request, None, retry, json_as(kind))


def _any_json(response: Response) -> Any:
    return json.loads(response.body)
