"""Runs single blocking calls without the reactor's thread pool, which belongs to the host program."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, TypeVar

from twisted.internet.defer import Deferred

from ..storage import ThreadExecutor

_T = TypeVar("_T")


def in_thread(reactor: Any, call: Callable[..., _T], *args: object) -> Deferred[_T]:
    """Run ``call(*args)`` in a new thread. The threads of the pool may all be waiting for the node."""
    executor = ThreadExecutor(reactor, call.__name__)
    result = executor.run(call, *args)
    _ = executor.stop()
    return result
