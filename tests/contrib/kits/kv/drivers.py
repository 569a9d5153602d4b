"""The store's client with each of the three drivers, behind one interface."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.kits.threads import in_thread
from zlayer_consensus import aio, blocking
from zlayer_consensus._adapters.reactor import private_reactor
from zlayer_consensus.contrib import kv

DRIVERS: Final = ("twisted", "blocking", "asyncio")


class Driven:
    """A client that runs in other threads. Its methods block; :meth:`start` does not."""

    def __init__(self, driver: str, addresses: Sequence[str], **options: Any) -> None:
        self.driver = driver
        self.client: Any
        if driver == "twisted":
            self.client = kv.KeyValueClient(private_reactor(), addresses, **options)
        else:
            self.client = (aio if driver == "asyncio" else blocking).KeyValueClient(addresses, **options)

    def start(self, name: str, *args: Any, **kwargs: Any) -> Future[Any]:
        """Start a call. Cancelling the future cancels it, unless it blocks a thread."""
        call = partial(getattr(self.client, name), *args, **kwargs)
        if self.driver == "blocking":
            return in_thread(call)
        awaitable = call() if self.driver == "asyncio" else private_reactor().acall(call)
        return asyncio.run_coroutine_threadsafe(awaitable, _loop())

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return lambda *args, **kwargs: self.start(name, *args, **kwargs).result(120)


class WithDeferreds:
    """Gives a :class:`Driven` the methods of a Twisted client."""

    def __init__(self, reactor: Any, driven: Driven) -> None:
        self._reactor = reactor
        self._driven = driven

    def __getattr__(self, name: str) -> Callable[..., Deferred[Any]]:
        def call(*args: Any, **kwargs: Any) -> Deferred[Any]:
            result: Deferred[Any] = Deferred()

            def ended(future: Future[Any]) -> None:
                if not result.called:
                    result.errback(Failure(error)) if (error := future.exception()) else result.callback(
                        future.result()
                    )

            self._driven.start(name, *args, **kwargs).add_done_callback(partial(self._reactor.callFromThread, ended))
            return result

        return call


def twisted_client(driver: str, reactor: Any, addresses: Sequence[str], **options: Any) -> kv.KeyValueClient:
    """Return a client whose plain calls return Deferreds, whichever driver it has."""
    if driver == "twisted":
        return kv.KeyValueClient(reactor, addresses, **options)
    client: Any = WithDeferreds(reactor, Driven(driver, addresses, **options))
    return client  # type: ignore[no-any-return]


_loops: list[asyncio.AbstractEventLoop] = []


def _loop() -> asyncio.AbstractEventLoop:
    if not _loops:
        _loops.append(asyncio.new_event_loop())
        in_thread(_loops[0].run_forever)
    return _loops[0]
