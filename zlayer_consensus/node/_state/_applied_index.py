"""The callers that wait until an entry is applied."""

from __future__ import annotations

from heapq import heappop, heappush
from itertools import count

from twisted.internet.defer import Deferred, succeed
from twisted.python.failure import Failure

from ...errors import NodeStopped
from .._base._context import NodeContext, Part
from .._base._lifecycle import end_all
from ._applied import AppliedState


class AppliedWaits(Part):
    """Fires each caller's Deferred once the applied index has reached the one that it waits for."""

    def __init__(self, node: NodeContext, state: AppliedState) -> None:
        super().__init__(node)
        self._state = state
        self._waiters: list[tuple[int, int, Deferred[int]]] = []
        """A heap of the callers of :meth:`when_applied`: the index, a number that breaks ties, and the Deferred."""
        self._numbers = count()

    @property
    def is_awaited(self) -> bool:
        """Whether a caller of :meth:`when_applied` is waiting."""
        return bool(self._waiters)

    def when_applied(self, index: int) -> Deferred[int]:
        """Return a Deferred that fires with ``index`` once that entry is applied and the state is prepared."""
        if self._state.index >= index and self._state.is_prepared:
            return succeed(index)
        waiter: Deferred[int] = Deferred()
        heappush(self._waiters, (index, next(self._numbers), waiter))
        return waiter

    def notify(self) -> None:
        """Fire the Deferreds whose entries are now applied."""
        applied = self._state.index
        while self._waiters and self._waiters[0][0] <= applied and self._state.is_prepared:
            index, _, waiter = heappop(self._waiters)
            if not waiter.called:
                waiter.callback(index)

    def stop(self) -> None:
        """Fail all pending Deferreds of :meth:`when_applied` with ``NodeStopped``."""
        waiters = [waiter for _, _, waiter in self._waiters]
        self._waiters = []
        end_all(waiters, Failure(NodeStopped(self._lifecycle.cause)))
