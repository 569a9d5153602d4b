"""A client with each of the three drivers, behind one interface."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from tests.kits.threads import in_thread
from tests.kits.web.keys_clients import AioKeysClient, BlockingKeysClient, KeysClient
from zlayer_consensus._adapters.reactor import private_reactor

DRIVERS: Final = ("twisted", "blocking", "asyncio")


class Driven:
    """A client that runs in other threads. Its methods block; :meth:`start` does not."""

    twisted: Any = KeysClient
    blocking: Any = BlockingKeysClient
    aio: Any = AioKeysClient

    def __init__(self, driver: str, addresses: Sequence[str], **options: Any) -> None:
        self.driver = driver
        self.client: Any
        if driver == "twisted":
            self.client = self.twisted(private_reactor(), addresses, **options)
        elif driver == "asyncio":
            self.client = self.aio(addresses, **options)
        else:
            self.client = self.blocking(addresses, **options)

    def start(self, name: str, *args: Any, **kwargs: Any) -> Future[Any]:
        """Start a call. Cancelling the future cancels it, unless it blocks a thread."""
        call = partial(getattr(self.client, name), *args, **kwargs)
        if self.driver == "blocking":
            return in_thread(call)
        awaitable = call() if self.driver == "asyncio" else private_reactor().acall(call)
        return asyncio.run_coroutine_threadsafe(awaitable, _loop())

    def __getattr__(self, name: str) -> Callable[..., Any]:
        return lambda *args, **kwargs: self.start(name, *args, **kwargs).result(120)


_loops: list[asyncio.AbstractEventLoop] = []


def _loop() -> asyncio.AbstractEventLoop:
    if not _loops:
        _loops.append(asyncio.new_event_loop())
        in_thread(_loops[0].run_forever)
    return _loops[0]
