"""The client for a node in the same process."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from twisted.internet.defer import Deferred

from ..._access.rights import ANYBODY
from ..._callers.local_retries import ClockTiming, retry
from ..._callers.sessions import Sessions
from ...client import EndSignal
from ...errors import (
    ClientClosed,
)
from .._model import Command, KeepAlive, Range, RangeResult, Result, TimeToLive, Watch
from ._backend import OpenWatch
from ._base import BaseKeyValueClient

if TYPE_CHECKING:
    from ...node import ConsensusNode

_T = TypeVar("_T")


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
        self._node = node
        self._service = KeyValueService(node)
        self._sessions = Sessions(ClockTiming(self.clock), self._register)
        self._disconnected = EndSignal()
        self._stopped = node.when_stopped()
        _ = self._stopped.addCallbacks(self._node_stopped, lambda _: None)

    def leases(self, *, timeout: float | None = None) -> Deferred[list[int]]:
        """Return the ids of all leases, in ascending order. The read is linearizable."""

        async def run() -> list[int]:
            self._backend.check_thread()
            seconds = self._backend.seconds(timeout)
            _, ids = await self._retry(lambda limit: self._service.leases(timeout=limit), seconds)
            return sorted(ids)

        return Deferred.fromCoroutine(run())

    def _node_stopped(self, _cause: object) -> None:
        _ = self.close()

    async def _execute(self, command: Command, timeout: float, silence: float | None) -> Result:
        is_write = not isinstance(command, KeepAlive | TimeToLive)

        async def send(session: int, sequence: int, seconds: float) -> Result:
            def attempt(limit: float) -> Deferred[Result]:
                applied = self._service.execute(ANYBODY, command, session=session, sequence=sequence, timeout=limit)
                return applied.addCallback(lambda each: each.result)

            return await self._retry(attempt, seconds, silence, is_write=is_write, in_session=bool(session))

        if not is_write:
            return await send(0, 0, timeout)
        return await self._sessions.write(send, timeout)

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

    async def _register(self, seconds: float) -> int:
        return await self._retry(lambda limit: self._node.register_session(timeout=limit), seconds)

    async def _retry(
        self, attempt: Callable[[float], Deferred[_T]], timeout: float, silence: float | None = None, **kind: bool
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
            **kind,
        )
