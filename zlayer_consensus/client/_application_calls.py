"""The commands and queries of an application of one's own, with its types, for any driver."""

from __future__ import annotations

import math
from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any, Final, TypeAlias, TypeVar, cast

from .._calls.read_sets import LiveResult
from .._calls.timeouts import WAITING_FOR_STATE, check_timeout, true_at_once
from .._encoding.raft_types import Description, Query, RaftTypes, description_of
from .._encoding.typed import DefaultField, TypedCodec
from ..errors import (
    ConsensusError,
    ConversionError,
    DeadlineExceeded,
    DomainError,
    ProposalTooLarge,
    RequestRefused,
    ResultUnavailable,
    for_python,
    is_too_large,
)
from ._calls import Calls, unparsed
from ._cluster_calls import ClusterCalls
from ._live_queries import LiveQueries

_T = TypeVar("_T")
_Send: TypeAlias = Callable[[bytes, float], Awaitable[_T]]
"""Sends an encoded call, with as many attempts as fit into a number of seconds."""
_OTHER_LIMITS: Final = ("nested deeper than", "a Decimal can have")
"""The texts with which a node refuses a value for a limit that does not concern the size of the whole call."""


class ApplicationCalls:
    """Converts calls, results and refusals. :class:`zlayer_consensus.Calls` describes the methods."""

    def __init__(self, cluster: ClusterCalls, application: Description) -> None:
        self._cluster = cluster
        self._types = application.types
        self._calls = Calls(cluster.connection, application.name)
        self._live = LiveQueries(cluster.connection, self._calls)

    async def propose(self, command: Any, timeout: float | None) -> Any:
        """Have a command applied, at most once."""
        self._types.refuse_nested_proposal()
        seconds = self._cluster.limit(timeout)
        send = partial(self._calls.propose, parse=unparsed)
        codec = self._types.client_command_codec
        response = await self._send(codec, codec.encode(command), send, seconds)
        try:
            return self._types.response_codec(command).decode(response.body)
        except Exception as error:  # the application's classes may raise anything
            raise ResultUnavailable(response.log_index, str(error)) from error

    async def query(self, query: Query[_T, Any], stale: bool, timeout: float | None) -> _T:
        """Return the result of a query."""
        seconds = self._cluster.limit(timeout)
        send = partial(self._calls.query, stale=stale, parse=unparsed)
        codec = self._types.client_query_codec
        response = await self._send(codec, codec.encode(query), send, seconds)
        return cast("_T", self._types.result_codec(query, large=True).decode(response.body))

    async def wait_until(self, query: Query[_T | None, Any], timeout: float | None) -> _T:
        """Return the first true result of a query."""
        self._cluster.check()
        check_timeout(timeout, is_wait=True)
        if timeout == 0:
            return await true_at_once(self.query(query, stale=False, timeout=None))

        now = self._live.driver.seconds
        data = self._types.client_query_codec.encode(query)
        end = now() + (timeout or math.inf)
        known = b""
        result = None
        try:
            while not result:
                known, result = await self._live_result(query, data, known, end - now())
        except DeadlineExceeded as error:
            raise DeadlineExceeded(WAITING_FOR_STATE, timeout or 0) from error.__cause__
        return cast("_T", result)

    async def _next_result(self, query: Query[_T, Any], known: bytes, timeout: float | None) -> tuple[bytes, _T]:
        """Wait for a result of a query whose digest is not ``known``; return the digest and the result."""
        self._cluster.check()
        check_timeout(timeout)
        data = self._types.client_query_codec.encode(query)
        return await self._live_result(query, data, known, math.inf if timeout is None else timeout)

    async def _live_result(
        self, query: Query[Any, Any], data: bytes, known: bytes, timeout: float
    ) -> tuple[bytes, Any]:
        def send(sent: bytes, seconds: float) -> Awaitable[LiveResult]:
            return self._live.next_result(sent, known, seconds)

        digest, result = await self._send(self._types.client_query_codec, data, send, timeout)
        return digest, self._types.result_codec(query, large=True).decode(result)

    async def _send(self, codec: object, data: bytes, send: _Send[_T], timeout: float) -> _T:
        """Send an encoded call, and raise a refusal as the application's own class."""
        try:
            if isinstance(codec, TypedCodec) and codec.default_fields:
                return await self._send_with_defaults(codec, data, send, timeout)
            return await send(data, timeout)
        except (DomainError, RequestRefused) as error:
            if isinstance(error, DomainError):
                own = for_python(self._types.own_refusal(error))
            else:
                own = for_python(error)
            raise own from own.__cause__

    async def _send_with_defaults(self, codec: TypedCodec, data: bytes, send: _Send[_T], timeout: float) -> _T:
        """Send a call with the fields that have their default, since the member may have other defaults.

        If the member lacks such a field, or the call is too large with them, it is sent again with fewer. That is a new
        call with a new sequence, so it must be certain that the first has done nothing. The errors that are caught here
        prove that: if an earlier attempt may have been applied, a refusal becomes ``OutcomeUnknown``.
        """
        now = self._live.driver.seconds
        end = now() + timeout
        left = timeout
        # This is not kept for later calls, because the member may be upgraded at any time.
        skipped: set[DefaultField] = set()
        sent = codec.with_defaults(data)

        while True:
            try:
                return await send(sent, left)
            except (ConversionError, ProposalTooLarge, RequestRefused) as error:
                skipped.update(_refused_defaults(codec, sent, error))
                shorter = codec.with_defaults(data, skipped)
                if len(shorter) >= len(sent):
                    raise
                left = end - now()
                if left <= 0:
                    raise DeadlineExceeded("the call", timeout) from error
                sent = shorter


def _refused_defaults(codec: TypedCodec, data: bytes, error: ConsensusError) -> list[DefaultField]:
    """Return the fields whose defaults may have caused the refusal of a call."""
    if isinstance(error, ProposalTooLarge):
        return codec.default_fields
    if isinstance(error, RequestRefused) and error.reason == "body_too_large":
        return codec.default_fields
    if not isinstance(error, ConversionError) or error.what not in ("command", "query", "request"):
        return []  # it may concern the result

    unknown = codec.find_unknown_default(data, error.problem)
    if unknown is not None:
        return [unknown]
    if is_too_large(error) or any(text in error.problem for text in _OTHER_LIMITS):
        return codec.default_fields
    return []


def described(application: Any) -> Description:
    """Return the name and the types of a class or an ``Application``, without importing the node for a class.

    :raises TypeError: if it is neither.
    """
    found = description_of(application) or application
    if not isinstance(getattr(found, "types", None), RaftTypes):
        raise TypeError(f"a client needs a subclass of Replicated, or an Application, not {application!r}")
    return cast("Description", found)
