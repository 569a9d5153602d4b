"""The client for a node in the same process."""

from __future__ import annotations

from collections.abc import Callable
from typing import TYPE_CHECKING, TypeVar

from twisted.internet.defer import Deferred

from ..._util.rights import ANYBODY
from ...client import SILENCE_TIMEOUT, ClockTiming, Ending, Sessions, is_temporary, pauses
from ...errors import (
    ClientClosed,
    CommandRefused,
    ConsensusError,
    DomainError,
    NodeStopped,
    OutcomeUnknown,
    ResultUnavailable,
)
from .._model import Command, KeepAlive, Range, RangeResult, Result, TimeToLive, Watch
from ._backend import OpenWatch
from ._base import KeyValueClient

if TYPE_CHECKING:
    from ...node import ConsensusNode

_T = TypeVar("_T")


class LocalClient(KeyValueClient):
    """A :class:`KeyValueClient` that uses a node in the same process, with all rights.

    It behaves like a :class:`ConsensusClient` that knows only this node: while the node is cut off from its cluster,
    calls fail, watches wait, and leases are lost. The client closes itself when the node stops.

    :param node: a node that runs the key-value store, and forwards requests to the leader.
    :param timeout: the default timeout of each call, in seconds.
    :raises TypeError: if the node runs another application.
    """

    def __init__(self, node: ConsensusNode, *, timeout: float = 10.0) -> None:
        from .._service import KeyValueService  # only now, because it imports the node

        super().__init__(node.clock, timeout)
        self._backend.check_thread = node.check_thread
        self._node = node
        self._service = KeyValueService(node)
        self._sessions = Sessions(ClockTiming(self.clock), self._register)
        self._disconnected = Ending()
        self._stopped = node.when_stopped()
        _ = self._stopped.addCallbacks(self._node_stopped, lambda _: None)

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
        self,
        attempt: Callable[[float], Deferred[_T]],
        timeout: float,
        silence: float | None = None,
        *,
        is_write: bool = False,
        in_session: bool = False,
    ) -> _T:
        """Repeat an attempt, which takes a timeout, until it succeeds, is refused, or the time is over.

        :param is_write: once a write may have been applied, any error is an unknown outcome.
        :param in_session: whether such a write can be repeated.
        """
        end = self.clock.seconds() + timeout
        limit, delays, unknown = silence or SILENCE_TIMEOUT, pauses(), ""
        try:
            while True:
                self._disconnected.check()
                started = self.clock.seconds()
                try:
                    return await self._disconnected.interrupt(attempt(max(0.001, min(limit, end - started))))
                except ConsensusError as error:
                    if isinstance(error, DomainError | ResultUnavailable) and not isinstance(error, CommandRefused):
                        unknown = ""  # this is the command's result, whichever attempt has applied it
                        raise
                    if is_write and (error.may_have_happened or isinstance(error, ClientClosed)):
                        unknown = error.reason if isinstance(error, OutcomeUnknown) else str(error)
                        if not in_session:
                            raise
                    pause = next(delays)
                    if not is_temporary(error) or isinstance(error, NodeStopped) or self.clock.seconds() + pause >= end:
                        raise
                limit = max(limit, 2 * (self.clock.seconds() - started))  # the cluster may only be slow
                await self._disconnected.interrupt(self._backend.pause(pause))
        except ConsensusError as error:
            if unknown and not isinstance(error, OutcomeUnknown):
                ending = "" if unknown == str(error) else f"; a repetition ended with: {error}"
                raise OutcomeUnknown(unknown + ending) from None
            raise
