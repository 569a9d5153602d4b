"""The process of a client of a ``Cluster``."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any
from weakref import WeakSet

from twisted.internet.interfaces import IDelayedCall, IReactorTime
from zope.interface import implementer


@implementer(IReactorTime)
class ClientProcess:
    """The clock of a client. It shows the cluster's time, and calls nothing while the process is paused."""

    def __init__(self, clock: IReactorTime) -> None:
        self.reachable: list[str] | None = None
        """The client addresses of the nodes on its side of a partition; None for all."""
        self._clock = clock
        self._paused_until = float("-inf")
        self._calls = WeakSet[IDelayedCall]()

    def reaches(self, address: str) -> bool:
        """Return whether packets pass between the client and an address."""
        return self.reachable is None or address in self.reachable

    def seconds(self) -> float:
        """See ``IReactorTime``."""
        return self._clock.seconds()

    def callLater(self, delay: float, callable: Callable[..., Any], *args: object, **kw: object) -> IDelayedCall:
        """See ``IReactorTime``."""
        call = self._clock.callLater(max(delay, self._paused_until - self.seconds()), callable, *args, **kw)
        self._calls.add(call)
        return call

    def getDelayedCalls(self) -> list[IDelayedCall]:
        """See ``IReactorTime``."""
        return [call for call in self._clock.getDelayedCalls() if call in self._calls]

    def pause(self, seconds: float) -> None:
        """Postpone all that is due within ``seconds``."""
        self._paused_until = max(self._paused_until, self.seconds() + seconds)
        for call in self.getDelayedCalls():
            call.delay(max(0.0, self._paused_until - call.getTime()))

    def enter(self, call: Callable[[], object]) -> None:
        """Call a function now, or after the pause."""
        if self.seconds() < self._paused_until:
            self.callLater(0, call)
        else:
            call()
