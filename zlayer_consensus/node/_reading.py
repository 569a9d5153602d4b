"""The way of queries and reads from a node's interfaces to its parts."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from functools import partial
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, fail, maybeDeferred

from .._encoding.raft_types import Query
from .._util.timeouts import check_timeout
from ..errors import ConsensusError, DomainError
from ..raft import Role
from ._commands._queries import QueryCall
from ._parts import Parts
from ._runtime import Runtime

T = TypeVar("T")


class Reading:
    """Starts the reads of a node, for its application and for the clients that it serves.

    :param answer: the application's ``query`` function.
    """

    def __init__(self, runtime: Runtime, answer: Callable[[Any, Any], Any] | None) -> None:
        self._node, self._lifecycle, self._types = runtime.node, runtime.lifecycle, runtime.types
        self._running, self._clock = runtime.running, runtime.clock
        evaluating = runtime.machine.evaluating
        self._query = answer if evaluating is None else lambda _state, query: evaluating.answer(query)

    def ask(
        self,
        query: Query[Any],
        timeout: float | None,
        stale: bool,
        forward: bool | None,
        encoded: bool,
        only_true: bool = False,
    ) -> Deferred[Any]:
        """Answer a query; see :class:`QueryCall` for ``encoded`` and ``only_true``."""
        self._lifecycle.check_thread()
        seconds = timeout or self._node.config.effective_proposal_timeout
        try:
            check_timeout(timeout)
            parts, slow = self._running(), self._node.config.method_timeout
            call = QueryCall(
                self._query,
                self._types,
                query,
                self._clock,
                seconds,
                encoded,
                parts.counts,
                parts.pausing,
                slow,
                only_true,
            )
        except (TypeError, ValueError, ConsensusError) as error:
            return fail(error)
        if not stale:
            return self.read(call.read, timeout, forward, is_query=True).addCallback(call.finish)
        return maybeDeferred(self.read_here, call.read, timeout, is_query=True).addCallback(call.finish)

    def read(
        self, action: Callable[[Any], Any] | None, timeout: float | None, forward: bool | None, is_query: bool = False
    ) -> Deferred[Any]:
        """Read the state linearizably. Without an action, fires with the read index."""
        try:
            parts = self._running()
            if timeout is not None:
                check_timeout(timeout)
            if forward is False and parts.core.role is not Role.LEADER:
                raise parts.book.not_leader()
            return parts.reads.submit(action, timeout, forward is not False, is_query)
        except (ConsensusError, ValueError) as error:
            return fail(error)

    def read_here(self, read: Callable[[Any], T] | None, timeout: float | None, is_query: bool = False) -> Deferred[T]:
        """Read this node's own state. Errors may be raised at once."""
        check_timeout(timeout)
        return self._running().reads.submit_stale(read, timeout, is_query)

    async def wait_for_query(self, query: Query[Any], parts: Parts) -> Any:
        """Return the first true result of a query, in a state that includes all earlier writes."""
        query = self._types.own_query(query)
        codec = self._types.result_codec(query, large=True)
        await parts.waiting.catch_up()
        try:
            return codec.decode(await self.wait_encoded(query, self._types.query_key(query)))
        except DomainError as error:  # it is in the form for clients, who may share the evaluation
            own = self._types.own_refusal(error)
            raise own from error.__cause__

    def wait_encoded(self, query: Query[Any], key: Hashable) -> Deferred[bytes]:
        """Wait until a query is true in this node's own state; fires with the encoded result."""
        evaluate = partial(self.ask, query, None, stale=True, forward=None, encoded=True, only_true=True)
        return self._running().waiting.wait(key, evaluate)
