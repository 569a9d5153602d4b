"""A client that sends its calls in JSON, as the command line does."""

from __future__ import annotations

import json
from collections.abc import AsyncIterator, Awaitable, Callable
from typing import Any

from twisted.internet.defer import Deferred

from zlayer_consensus._calls.protocol import ANY_IN_JSON
from zlayer_consensus.client import ApplicationClient
from zlayer_consensus.client._calls import Calls, unparsed
from zlayer_consensus.client._live_queries import LiveQueries
from zlayer_consensus.errors import DomainError, RequestRefused, restore_call_failed

from ._bank import AccountClosed


class JsonClient:
    """Takes the same calls as the client whose connections it uses.

    :param as_json: returns a call as a value of JSON.
    """

    def __init__(self, client: ApplicationClient[Any, Any], as_json: Callable[[Any], object]) -> None:
        self._as_json = as_json
        members = client._calls._cluster.connection
        self._calls = Calls(members, ANY_IN_JSON)
        self._live = LiveQueries(members, self._calls)

    def propose(self, call: Any, timeout: float) -> Deferred[Any]:
        return Deferred.fromCoroutine(_result(self._calls.propose(self._encode(call), timeout, unparsed)))

    def query(self, call: Any, timeout: float) -> Deferred[Any]:
        return Deferred.fromCoroutine(_result(self._calls.query(self._encode(call), timeout, False, unparsed)))

    async def watch(self, call: Any) -> AsyncIterator[Any]:
        known = b""
        while True:
            known, data = await self._live.next_result(self._encode(call), known, None)
            yield json.loads(data)

    def _encode(self, call: Any) -> bytes:
        return json.dumps(self._as_json(call)).encode()


async def _result(sending: Awaitable[Any]) -> Any:
    try:
        return json.loads((await sending).body)
    except (DomainError, RequestRefused) as error:
        if error.reason == AccountClosed.__name__:
            raise AccountClosed(error.details["account"]) from None
        raise restore_call_failed(error) from None
