"""Runs the asynchronous methods of a state machine in a program whose reactor does not run."""

from __future__ import annotations

from inspect import isawaitable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from ..errors import CannotReplay


def finish(work: object) -> Any:
    """Return the result of a coroutine or a Deferred, or raise its exception. Any other value is returned as it is.

    :raises CannotReplay: if the work waits for something. It is cancelled then.
    """

    async def run() -> object:
        return await work if isawaitable(work) else work

    ended: list[object] = []
    running = Deferred.fromCoroutine(run()).addBoth(ended.append)
    if not ended:
        running.cancel()
        raise CannotReplay("the state machine waits for a thread or a timer, which only a running node provides")
    if isinstance(ended[0], Failure):
        ended[0].raiseException()
    return ended[0]
