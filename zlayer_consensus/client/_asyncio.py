"""The driver that waits on the caller's asyncio loop."""

from __future__ import annotations

import asyncio
import math
from collections.abc import Callable, Coroutine, Sequence
from threading import get_ident
from typing import Any, NamedTuple

from ._sockets import Connection, SocketDriver


class _Waiter:
    def __init__(self) -> None:
        self._loop = asyncio.get_running_loop()
        self._thread = get_ident()
        self._woken: asyncio.Future[None] = self._loop.create_future()

    async def wait(self, seconds: float) -> None:
        timer = None if seconds == math.inf else self._loop.call_later(seconds, self.resume)
        try:
            await self._woken
        finally:
            if timer is not None:
                timer.cancel()

    def wake(self) -> None:
        try:
            self.resume() if get_ident() == self._thread else self._loop.call_soon_threadsafe(self.resume)
        except RuntimeError:
            if not self._loop.is_closed():
                raise

    def resume(self) -> None:
        if not self._woken.done():
            self._woken.set_result(None)


class _Loop(NamedTuple):
    loop: asyncio.AbstractEventLoop

    def spawn(self, work: Coroutine[Any, Any, None], ended: Callable[[], object]) -> None:
        if self.loop.is_closed():  # an abandoned call is being collected
            work.close()
        else:  # the task is referred to by the timer or the socket for which it waits
            self.loop.create_task(work).add_done_callback(lambda _: ended())


class AsyncioDriver(SocketDriver):
    """A :class:`~._driver.Driver` for any number of loops, one after the other or in several threads."""

    blocks = False

    def loop(self) -> _Loop:
        """Return the running loop."""
        return _Loop(asyncio.get_running_loop())

    def waiter(self) -> _Waiter:
        """Return a waiter on the running loop."""
        return _Waiter()

    async def poll(self, connections: Sequence[Connection], write: bool, seconds: float) -> None:
        """See :meth:`SocketDriver.poll`."""
        loop, waiter = asyncio.get_running_loop(), _Waiter()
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
