"""Deferreds that are handed to the application, which may fire them itself."""

from __future__ import annotations

from collections.abc import Callable
from functools import wraps
from typing import Any, ParamSpec, TypeVar

from twisted.internet.defer import Deferred

_P = ParamSpec("_P")
_T = TypeVar("_T")


class _CallersDeferred(Deferred[_T]):
    """Has the outcome of some work, unless its caller fires it first. That cancels the work."""

    def __init__(self, work: Deferred[_T]) -> None:
        super().__init__()
        self._work = work
        _ = self.addBoth(self._end_work)
        _ = work.addBoth(self._work_ended)

    def cancel(self) -> None:
        """Cancel the work, and wait for its outcome. A canceller could not wait, but a coroutine may clean up first."""
        if self.called:
            super().cancel()
        else:
            self._work.cancel()

    def _end_work(self, result: Any) -> Any:
        self._work.cancel()  # this has no effect if the result is that of the work
        return result

    def _work_ended(self, result: Any) -> None:
        if not self.called:
            self.callback(result)


def for_caller(method: Callable[_P, Deferred[_T]]) -> Callable[_P, Deferred[_T]]:
    """Decorate a public method, so that a caller who fires its Deferred cancels the work, and breaks nothing.

    Programs do that for a timeout, as in ``reactor.callLater(5, deferred.errback, error)``.
    """

    @wraps(method)
    def call(*args: _P.args, **kwargs: _P.kwargs) -> Deferred[_T]:
        return _CallersDeferred(method(*args, **kwargs))

    return call
