"""Proposals that are repeated through an election, in sessions of the node's own."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from functools import partial
from typing import Any

from twisted.internet.defer import Deferred
from twisted.internet.interfaces import IReactorTime

from ..._util.local_retries import ClockTiming, retry
from ..._util.sessions import Sessions


class Retries:
    """Retries the proposals of the node's own program in sessions, so that each is applied at most once.

    :param sleep: pauses, and fails when the node stops.
    :param register: ``register(timeout=seconds)`` registers a session.
    """

    def __init__(
        self, clock: IReactorTime, sleep: Callable[[float], Awaitable[None]], register: Callable[..., Deferred[int]]
    ) -> None:
        self._retry = partial(retry, clock, sleep)
        self._sessions = Sessions(ClockTiming(clock), partial(self._retry, lambda limit: register(timeout=limit)))

    def propose(self, propose: Callable[..., Deferred[Any]], timeout: float) -> Deferred[Any]:
        """Repeat ``propose(session=, sequence=, timeout=)`` until it has a result, is refused, or the time is over."""

        def send(session: int, sequence: int, seconds: float) -> Awaitable[Any]:
            def attempt(limit: float) -> Deferred[Any]:
                return propose(session=session, sequence=sequence, timeout=limit)

            return self._retry(attempt, seconds, is_write=True, in_session=bool(session))

        # Not a task of the lifecycle, whose NodeStopped would claim that no attempt has been applied.
        return Deferred.fromCoroutine(self._sessions.write(send, timeout))
