"""A Twisted reactor on an asyncio event loop that another framework runs."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from typing import Any

from twisted.internet.asyncioreactor import AsyncioSelectorReactor
from twisted.internet.error import ConnectionDone, ReactorNotRunning
from twisted.internet.posixbase import PosixReactorBase
from twisted.python.failure import Failure

from ._clock import install_monotonic_clock


class _GuestReactor(AsyncioSelectorReactor):
    def crash(self) -> None:
        """Stop the reactor alone. The base class would stop the event loop, too."""
        PosixReactorBase.crash(self)


@asynccontextmanager
async def asyncio_reactor() -> AsyncIterator[Any]:
    """Provide a running Twisted reactor on the current asyncio event loop: ``async with asyncio_reactor() as reactor``.

    At the end of the block, the reactor runs its shutdown triggers and waits for them. The event loop keeps running.
    The reactor installs no signal handlers, so it cannot ``spawnProcess``. Its clock is monotonic.

    It is not the global ``twisted.internet.reactor``. So the order of imports does not matter, and each event loop can
    have its own. Pass it to everything that needs a reactor.
    """
    reactor: Any = _GuestReactor(asyncio.get_running_loop())
    install_monotonic_clock(reactor)
    stopped = asyncio.Event()
    reactor.addSystemEventTrigger("after", "shutdown", stopped.set)
    reactor.startRunning(installSignalHandlers=False)
    try:
        yield reactor
    finally:
        with suppress(ReactorNotRunning):  # the block has stopped it
            reactor.stop()
        await stopped.wait()
        # Twisted would leave this pipe open until the process exits.
        reactor.removeReader(reactor.waker)
        reactor.waker.connectionLost(Failure(ConnectionDone()))
