"""The store's commands and queries in the form in which our own clients send them."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Final

from twisted.internet.defer import Deferred

from ..._access.rights import Principal
from ...errors import DomainError, RequestRefused
from ...node import Applied
from ._commands import APPLICATION_NAME, AsClient, decode, decode_query, dump_result
from ._model import KeyValue, RangeResult
from ._service import KeyValueService

_CATCH_UP_SECONDS: Final = 2.5
"""How long a query waits for a node that has just started. Then its client tries another."""


class KeyValueCalls:
    """Translates calls to the service. The data is that of ``encode`` and ``encode_query``."""

    name = APPLICATION_NAME

    def __init__(self, service: KeyValueService) -> None:
        self._service = service

    def propose(
        self, client: Principal, data: bytes, *, session: int, sequence: int, timeout: float
    ) -> Deferred[Applied[bytes]]:
        """Execute a command, and return its encoded result."""
        try:
            command = decode(data)
        except DomainError as error:  # the client would take that for the result of an applied command
            raise RequestRefused(error.reason, error.message, error.details) from None
        if isinstance(command, AsClient):
            raise RequestRefused("invalid_command", "a client cannot send a command in the name of a client")
        return self._service.execute_encoded(client, command, session=session, sequence=sequence, timeout=timeout)

    def query(
        self,
        client: Principal,
        data: bytes,
        *,
        timeout: float,
        stale: bool,
        on_part: Callable[[bytes], Awaitable[object]],
    ) -> Deferred[bytes]:
        """Read a range of this node's state, and return the encoded result with the keys after the last part."""
        request = decode_query(data)
        service = self._service

        def read(_caught_up: None) -> Deferred[bytes]:
            if isinstance(request, bytes):
                return service.get(client, request, stale=True, timeout=timeout).addCallback(_dump_key)
            reading = service.range(
                client, request, stale=True, timeout=timeout, on_part=lambda part: on_part(dump_result(part))
            )
            return reading.addCallback(lambda applied: dump_result(applied.result))

        return service.catch_up(min(timeout, _CATCH_UP_SECONDS)).addCallback(read)


def _dump_key(found: tuple[KeyValue | None, int, int]) -> bytes:
    kv, revision, _ = found
    return dump_result(RangeResult(revision, () if kv is None else (kv,)))
