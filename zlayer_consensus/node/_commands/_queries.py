"""Queries: reads that are values, and that the application's ``query`` function answers."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorTime

from ..._encoding.raft_types import Query, RaftTypes, ThreadedQuery
from ...errors import DeadlineExceeded


class QueryCall:
    """One call of ``ConsensusNode.query``. Pass :attr:`read` to ``read_state``, and then call :meth:`finish`.

    :param timeout: seconds from now, for the read and for a result that comes later.
    :param encoded: whether the caller wants the encoded result, and not a copy.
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
    ) -> None:
        if function is None:
            raise TypeError("the application has no query function")
        query = query if encoded else types.own_query(query)
        codec = types.result_codec(query)
        convert = codec.encode if encoded else codec.copy
        deadline = clock.seconds() + timeout

        def late(_result: object, _seconds: float) -> None:
            raise DeadlineExceeded("query", timeout)

        def convert_large(result: object) -> object:
            data = types.encode_large_result(query, result)
            return data if encoded else types.result_codec(query, large=True).decode(data)

        @wraps(function)  # the report of a slow read names it
        def read(state: Any) -> None:
            result = function(state, query)
            if isinstance(result, ThreadedQuery):
                later = result.start(convert_large)
            elif isinstance(result, Deferred):
                later = result.addCallback(convert)
            else:
                self._result = succeed(convert(result))
                return
            self._result = later.addTimeout(max(0.0, deadline - clock.seconds()), clock, late)

        self.read = read

    def finish(self, _read: None) -> Deferred[Any]:
        """Return the result. It is not that of :attr:`read`, which would be copied once more."""
        return self._result
