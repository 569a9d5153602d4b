"""Queries: reads that are values, and that the application's ``query`` function answers."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.internet.interfaces import IReactorTime

from ..._encoding.raft_types import Query, RaftTypes
from ...errors import DeadlineExceeded


class QueryCall:
    """One call of ``ConsensusNode.query``. Pass :attr:`read` to ``read_state``, and then call :meth:`finish`.

    :param timeout: seconds from now, for the read and for a result that comes later.
    :raises TypeError: if there is no function, or ``query`` is not a query whose result can be converted.
    """

    def __init__(
        self,
        function: Callable[[Any, Any], object] | None,
        types: RaftTypes,
        query: Query[Any],
        clock: IReactorTime,
        timeout: float,
    ) -> None:
        if function is None:
            raise TypeError("the application has no query function")
        copy = types.result_codec(type(query)).copy
        deadline = clock.seconds() + timeout

        def late(_result: object, _seconds: float) -> None:
            raise DeadlineExceeded("query", timeout)

        @wraps(function)  # the report of a slow read names it
        def read(state: Any) -> None:
            result = function(state, query)
            if isinstance(result, Deferred):
                self._result = result.addTimeout(max(0.0, deadline - clock.seconds()), clock, late).addCallback(copy)
            else:
                self._result = succeed(copy(result))

        self.read = read

    def finish(self, _read: None) -> Deferred[Any]:
        """Return the result. It is not that of :attr:`read`, which would be copied once more."""
        return self._result
