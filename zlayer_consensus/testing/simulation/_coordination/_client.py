"""The real client library, with primitives that reach simulated nodes."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from twisted.internet.defer import Deferred, fail
from twisted.python.failure import Failure

from ...._util.rights import ANYBODY
from ....client import is_temporary, pauses
from ....errors import ConsensusError
from ....kv import (
    Changes,
    Command,
    KeepAlive,
    KeyValueClient,
    KeyValueService,
    OpenWatch,
    Range,
    RangeResult,
    Result,
    Watch,
    Watcher,
)
from .._host import Process
from ._gateway import Connection

_T = TypeVar("_T")


class SimulatedClient(KeyValueClient):
    """A client in a process of its own. It has no session, so it repeats no write whose outcome is unknown."""

    def __init__(self, connection: Connection) -> None:
        super().__init__(connection.clock, 3 * connection.timeout)
        self._connection = connection

    async def _execute(self, command: Command, timeout: float, silence: float | None) -> Result:
        def attempt(seconds: float) -> Deferred[Result]:
            return self._connection.execute(command, min(seconds, silence or seconds))

        return await self._retry(attempt, timeout, once=not isinstance(command, KeepAlive))

    async def _range(self, request: Range, stale: bool, timeout: float) -> RangeResult:
        def attempt(seconds: float) -> Deferred[RangeResult]:
            connection = self._connection
            read = connection.call(connection.choose(), lambda at: at.range(ANYBODY, request, stale=stale), seconds)
            return read.addCallback(lambda applied: applied.result)

        return await self._retry(attempt, timeout)

    async def _open_watch(self, request: Watch, timeout: float) -> OpenWatch:
        connection, process = self._connection, self._connection.choose()
        watcher = await connection.call(process, lambda at: at.watch(ANYBODY, request), connection.timeout)
        assert process is not None
        return _RemoteWatch(connection, process, watcher, request.progress_seconds + connection.timeout)

    async def _disconnect(self) -> None:
        """Do nothing: these clients are killed, and never closed."""

    async def _retry(self, attempt: Callable[[float], Deferred[_T]], timeout: float, *, once: bool = False) -> _T:
        end, delays = self.clock.seconds() + timeout, pauses()
        while True:
            try:
                return await attempt(max(0.001, min(self._connection.timeout, end - self.clock.seconds())))
            except ConsensusError as error:
                pause = next(delays)
                if not is_temporary(error) or (once and error.may_have_happened) or self.clock.seconds() + pause >= end:
                    raise
            await self._backend.pause(pause)


class _RemoteWatch:
    """A watch at a node, as its client sees it.

    :param silence: the seconds after which a read fails.
    """

    def __init__(self, connection: Connection, process: Process, watcher: Watcher, silence: float) -> None:
        self._connection = connection
        self._process = process
        self._watcher = watcher
        self._silence = silence
        self._is_closed = False

    def read(self) -> Deferred[Changes]:
        def request(_service: KeyValueService) -> Deferred[Changes]:
            return Deferred() if self._is_closed else self._watcher.read().addErrback(failed)

        def failed(failure: Failure) -> Deferred[Changes]:
            return Deferred() if self._is_closed else fail(failure)

        return self._connection.call(self._process, request, self._silence)

    def close(self) -> None:
        self._is_closed = True
        self._connection.send(self._process.clock, self._watcher.close)
