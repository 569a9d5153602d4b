"""The driver that waits on the caller's asyncio loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from threading import get_ident
from typing import Any, Final, NamedTuple
from weakref import WeakValueDictionary

from ._sockets import Connection, SocketDriver

_LONG_SECONDS: Final = 0.5


class _LongWaits(dict["_Waiter", float]):
    """The long waits of a loop that have no timer yet, with their deadlines.

    Timers are costly, and most waits end long before their timeout. So one timer serves them all at first, and only the
    waits that are still in progress when it fires get their own.
    """

    def __init__(self, loop: asyncio.AbstractEventLoop) -> None:
        loop.call_later(_LONG_SECONDS, self._start_timers, loop)

    def _start_timers(self, loop: asyncio.AbstractEventLoop) -> None:
        del _long_waits[loop]
        for waiter, deadline in list(self.items()):
            waiter.timer = loop.call_at(deadline, waiter.resume)


_long_waits: WeakValueDictionary[asyncio.AbstractEventLoop, _LongWaits] = WeakValueDictionary()


class _Waiter:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = get_ident()
        self._woken: asyncio.Future[None] = self._loop.create_future()
        self.timer: asyncio.TimerHandle | None = None

    async def wait(self, seconds: float) -> None:
        loop = self._loop
        long_waits = None
        if seconds <= _LONG_SECONDS:
            self.timer = loop.call_later(seconds, self.resume)
        elif seconds != math.inf:
            long_waits = _long_waits.get(loop)
            if long_waits is None:
                long_waits = _LongWaits(loop)
                _long_waits[loop] = long_waits
            long_waits[self] = loop.time() + seconds

        try:
            await self._woken
        finally:
            if long_waits is not None:
                del long_waits[self]
            if self.timer is not None:
                self.timer.cancel()

    def wake(self) -> None:
        try:
            if get_ident() == self._thread:
                self.resume()
            else:
                self._loop.call_soon_threadsafe(self.resume)
        except RuntimeError:
            if not self._loop.is_closed():
                raise

    def resume(self) -> None:
        if not self._woken.done():
            self._woken.set_result(None)


class AsyncioLoop(NamedTuple):
    """A :class:`~._driver.Loop`."""

    loop: asyncio.AbstractEventLoop

    def spawn(self, work: Coroutine[Any, Any, None], ended: Callable[[], object]) -> None:
        """See :meth:`Loop.spawn`."""
        if self.loop.is_closed():  # an abandoned call is being collected
            work.close()
        else:  # the task needs no reference here: the timer or the socket for which it waits keeps it alive
            self.loop.create_task(work).add_done_callback(lambda _: ended())


class AsyncioDriver(SocketDriver):
    """A :class:`~._driver.Driver` for any number of loops, one after the other or in several threads."""

    blocks = False

    def loop(self) -> AsyncioLoop:
        """Return the running loop."""
        return AsyncioLoop(asyncio.get_running_loop())

    def waiter(self) -> _Waiter:
        """Return a waiter on the running loop."""
        return _Waiter()

    async def poll(self, connections: Sequence[Connection], write: bool, seconds: float) -> None:
        """See :meth:`SocketDriver.poll`."""
        loop = asyncio.get_running_loop()
        waiter = _Waiter()
        descriptors = [each.fileno() for each in connections]
        try:
            for each in descriptors:
                loop.add_reader(each, waiter.resume)
                if write:
                    loop.add_writer(each, waiter.resume)
            await waiter.wait(seconds)
        finally:
            for each in descriptors:
                loop.remove_reader(each)
                if write:
                    loop.remove_writer(each)
