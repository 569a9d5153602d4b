"""Queries: reads that are values, and that the application's ``query`` function answers."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from math import inf
from typing import Any

from twisted.internet.defer import CancelledError, Deferred, fail, succeed
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure

from ..._encoding.raft_types import Call, PausingQuery, Query, RaftTypes, ThreadedQuery
from ..._encoding.refusals import parts_of
from ...errors import CallFailed, ConsensusError, ConversionError, DeadlineExceeded, DomainError
from .._replies import call_failed
from ._evaluation._pausing_queries import PausingQueries
from ._evaluation._runner import time_limit_error
from ._method_counts import MethodCounts, method_name


class QueryCall:
    """One call of ``ConsensusNode.query``. Pass :attr:`read` to ``read_state``, and then call :meth:`finish`.

    :param timeout: seconds from now, for the read and for a result that comes later.
    :param encoded: whether the caller wants the encoded result, and not a copy.
    :param only_true: whether a result that is false becomes None.
    :param counts: gets the call, and its exception.
    :param pausing: runs the queries that need the state to stand still.
    :param slow: seconds after which a query that its caller gives up counts as failed.
    :raises TypeError: if there is no function, or ``query`` is not a query whose result can be converted.
    """

    def __init__(
        self,
        function: Callable[[Any, Any], object] | None,
        types: RaftTypes,
        query: Query[Any],
        clock: IReactorTime,
        timeout: float,
        encoded: bool,
        counts: MethodCounts,
        pausing: PausingQueries,
        slow: float,
        only_true: bool = False,
    ) -> None:
        if function is None:
            raise TypeError("the application has no query function")
        query = query if encoded else types.own_query(query)
        codec = types.result_codec(query)
        deadline = clock.seconds() + timeout

        def late(_result: object, _seconds: float) -> None:
            raise DeadlineExceeded("query", timeout)

        def convert(result: object) -> object:
            if only_true and not result:
                return None
            return codec.encode(result) if encoded else codec.copy(result)

        def convert_large(result: object) -> object:
            if only_true and not result:
                return None
            data = types.encode_large_result(query, result)
            return data if encoded else types.result_codec(query, large=True).decode(data)

        @wraps(function)  # the report of a slow read names it
        def read(state: Any) -> None:
            self._started = clock.seconds()
            try:
                result = function(state, query)
            except Exception:
                self._result = fail()
                return
            if isinstance(result, PausingQuery):
                self._slow = inf  # it has a limit of its own
                self._result = pausing.ask(method_name(query), result, convert, deadline, timeout)
                return
            if isinstance(result, ThreadedQuery):
                later = result.start(convert_large)
            elif isinstance(result, Deferred):
                later = result.addCallback(convert)
            else:
                self._result = succeed(convert(result))
                return
            self._result = later.addTimeout(max(0.0, deadline - clock.seconds()), clock, late)

        self.read = read
        self._query, self._types, self._clock, self._counts = query, types, clock, counts
        self._slow, self._encoded = slow, encoded

    def finish(self, _read: None) -> Deferred[Any]:
        """Return the result. It is not that of :attr:`read`, which would be copied once more."""
        return self._result.addBoth(self._ended)

    def _ended(self, result: Any) -> Any:
        error = result.value if isinstance(result, Failure) else None
        method, seconds = method_name(self._query), self._clock.seconds() - self._started
        is_call = isinstance(self._query, Call)
        if is_call:
            self._counts.called(method, isinstance(error, DomainError))
            self._counts.ran(method, seconds)
        if isinstance(error, DomainError) and (is_call or self._encoded):
            plain = DomainError(*parts_of(error))
            raise (plain if self._encoded else self._types.own_refusal(plain)) from error
        if is_call and isinstance(error, DeadlineExceeded | CancelledError) and seconds >= self._slow:
            self._failed(method, time_limit_error(self._slow, "its caller has given up"))
        is_bug = not isinstance(error, ConsensusError | CancelledError) or (
            is_call and isinstance(error, ConversionError)
        )
        if error is None or not is_bug:
            return result
        raise self._failed(method, error)

    def _failed(self, method: str, error: BaseException) -> CallFailed:
        failed = call_failed(error)
        self._counts.failed(method, failed)
        self._counts.log_exception(method, error)
        return failed
