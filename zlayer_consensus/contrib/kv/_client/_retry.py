"""Repeating a call to a node in the same process."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from twisted.internet.interfaces import IReactorTime

from ...._calls.retries import SILENCE_TIMEOUT, is_temporary, retry_delays
from ....errors import ConsensusError, NodeStopped

_T = TypeVar("_T")


async def retry(
    clock: IReactorTime,
    sleep: Callable[[float], Awaitable[object]],
    attempt: Callable[[float], Awaitable[_T]],
    timeout: float,
    silence: float | None = None,
) -> _T:
    """Repeat an attempt, which takes a timeout, until it succeeds, is refused, or the time is over.

    :param sleep: pauses between attempts, and fails if there must be no further one.
    :param silence: the timeout of the first attempt, if it is not the usual one.
    """
    end = clock.seconds() + timeout
    limit = silence or SILENCE_TIMEOUT
    delays = retry_delays()
    while True:
        started = clock.seconds()
        try:
            return await attempt(max(0.001, min(limit, end - started)))
        except ConsensusError as error:
            pause = next(delays)
            may_succeed_later = is_temporary(error) and not isinstance(error, NodeStopped)
            if not may_succeed_later or clock.seconds() + pause >= end:
                raise

        limit = max(limit, 2 * (clock.seconds() - started))  # the cluster may only be slow
        await sleep(pause)
