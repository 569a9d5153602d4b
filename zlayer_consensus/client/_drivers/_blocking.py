"""The driver that waits in the caller's thread."""

from __future__ import annotations

import select
import threading
from collections.abc import Coroutine, Sequence
from contextlib import suppress
from typing import Any, Final, TypeVar, cast

from ._sockets import Connection, SocketDriver

_T = TypeVar("_T")
_LONGEST_SECONDS: Final = 2_000_000
"""The longest wait. ``poll`` refuses a timeout that is much longer."""


def run_blocking(call: Coroutine[Any, Any, _T]) -> _T:
    """Run a call of a client that has a :class:`BlockingDriver`."""
    try:
        call.send(None)
    except StopIteration as end:
        return cast("_T", end.value)
    raise AssertionError("a blocking call was suspended")


class _Waiter:
    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._lock.acquire()

    async def wait(self, seconds: float) -> None:
        self._lock.acquire(timeout=min(max(0.0, seconds), _LONGEST_SECONDS))

    def wake(self) -> None:
        with suppress(RuntimeError):  # it was woken before
            self._lock.release()


class BlockingDriver(SocketDriver):
    """A :class:`~._driver.Driver`. It waits only in functions that gevent and eventlet replace."""

    blocks = True

    def loop(self) -> None:
        """Return None."""

    def waiter(self) -> _Waiter:
        """Return a waiter."""
        return _Waiter()

    async def poll(self, connections: Sequence[Connection], write: bool, seconds: float) -> None:
        """See :meth:`SocketDriver.poll`."""
        seconds = min(seconds, _LONGEST_SECONDS)
        if hasattr(select, "poll"):  # select fails with descriptors from 1024 on
            poll = select.poll()
            events = (select.POLLIN | select.POLLOUT) if write else select.POLLIN
            for connection in connections:
                poll.register(connection.fileno(), events)
            poll.poll(1000 * seconds)
        else:  # with eventlet, and some Pythons of macOS
            select.select(connections, connections if write else (), (), seconds)
