"""The client for a node in the same process."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Final, TypeVar

from twisted.internet.defer import Deferred

from ...._access.rights import ANYBODY
from ...._calls.clock_timing import ClockTiming
from ...._calls.retries import retry_delays
from ...._calls.synchronization import Slots, reply_margin
from ...._util.deferreds import for_caller
from ....client import EndSignal
from ....errors import ClientClosed, OutcomeUnknown, Overloaded
from .._model import Command, KeepAlive, Range, RangeResult, Result, TimeToLive, Watch
from ._backend import OpenWatch
from ._base import BaseKeyValueClient
from ._retry import retry

if TYPE_CHECKING:
    from ....node import ConsensusNode

_T = TypeVar("_T")
_WRITES: Final = 512
"""How many writes are at the node at a time. More would delay keepalives, which share its queues with them."""


class LocalClient(BaseKeyValueClient):
    """The calls of a :class:`KeyValueClient` for keys, watches, leases and locks, at a node in this process.

    It has all rights, and behaves like a client that knows only this node: while the node is cut off from its cluster,
    calls fail, watches wait, and leases are lost. The client closes itself when the node stops.

    :param node: a node that runs the key-value store, and forwards requests to the leader.
    :param timeout: the default timeout of each call, in seconds.
    :raises TypeError: if the node runs another application.
    """

    def __init__(self, node: ConsensusNode, *, timeout: float = 10.0) -> None:
        from .._service import KeyValueService  # only now, because it imports the node

        super().__init__(node.clock, timeout)
        self._backend.check_thread = node.serving.check_thread
        self._service = KeyValueService(node)
        self._write_slots = Slots(ClockTiming(self.clock), _WRITES, "writes")
        self._disconnected = EndSignal()
        self._stopped = node.when_stopped()
        _ = self._stopped.addCallbacks(self._node_stopped, lambda _: None)

    @for_caller
    def leases(self, *, timeout: float | None = None) -> Deferred[list[int]]:
        """Return the ids of all leases, in ascending order. The read is linearizable.

        :param timeout: seconds; by default the client's ``timeout``.
        :raises NotLeader, DeadlineExceeded: if there was no leader, or no result, in time.
        """

        async def run() -> list[int]:
            self._backend.check_thread()
            seconds = self._backend.seconds(timeout)
            _, ids = await self._retry(lambda limit: self._service.leases(ANYBODY, timeout=limit), seconds)
            return sorted(ids)

        return Deferred.fromCoroutine(run())

    def _node_stopped(self, _cause: object) -> None:
        _ = self.close()

    async def _execute(self, command: Command, timeout: float, silence: float | None) -> Result:
        if not isinstance(command, KeepAlive | TimeToLive):
            return await self._write_slots.run(partial(self._write, command), timeout)
        # These may be applied twice. In the node's session, they would have to wait for all earlier writes.
        execute = partial(self._service.execute, ANYBODY, command)
        return (await self._retry(lambda limit: execute(timeout=limit), timeout, silence)).result

    async def _write(self, command: Command, timeout: float) -> Result:
        """Write in the node's session, which repeats a command after every temporary error but ``Overloaded``."""
        closed = self._disconnected
        delays = retry_delays()
        end = self.clock.seconds() + timeout
        while True:
            closed.check()
            left = max(0.001, end - self.clock.seconds())
            writing = self._service.execute(ANYBODY, command, timeout=left, retry=True)
            try:
                return (await closed.interrupt(writing)).result
            except ClientClosed as error:
                raise OutcomeUnknown(str(error)) from None
            except Overloaded:  # the node raises it only if no attempt may have been applied
                pause = next(delays)
                if self.clock.seconds() + pause >= end - reply_margin(timeout):
                    raise
            await closed.interrupt(self._backend.pause(pause))

    async def _range(self, request: Range, stale: bool, timeout: float) -> RangeResult:
        read = await self._retry(
            lambda limit: self._service.range(ANYBODY, request, stale=stale, timeout=limit), timeout
        )
        return read.result

    async def _open_watch(self, request: Watch, timeout: float) -> OpenWatch:
        return await self._retry(lambda limit: self._service.watch(ANYBODY, request, timeout=limit), timeout)

    async def _disconnect(self) -> None:
        self._disconnected.happen(ClientClosed())
        self._stopped.cancel()

    async def _retry(
        self, attempt: Callable[[float], Deferred[_T]], timeout: float, silence: float | None = None
    ) -> _T:
        """Repeat an attempt until the client is closed; see :func:`retry`."""
        closed = self._disconnected
        closed.check()
        return await retry(
            self.clock,
            lambda seconds: closed.interrupt(self._backend.pause(seconds)),
            lambda limit: closed.interrupt(attempt(limit)),
            timeout,
            silence,
        )
