"""Gives the blocking client and that for asyncio the methods of a Twisted client."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from concurrent.futures import Future
from functools import cache, partial
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.kits.threads import in_thread

__all__ = ["DRIVERS", "WithDeferreds"]

DRIVERS: Final = ("twisted", "blocking", "asyncio")


class WithDeferreds:
    """Runs each call of a client in another thread, and returns a Deferred for it.

    :param driver: ``blocking`` or ``asyncio``, as the client is.
    """

    def __init__(self, reactor: Any, driver: str, client: object) -> None:
        self._reactor = reactor
        self._driver = driver
        self._client = client

    def __getattr__(self, name: str) -> Callable[..., Deferred[Any]]:
        return partial(self._call, getattr(self._client, name))

    def _call(self, method: Callable[..., Any], *args: Any, **kwargs: Any) -> Deferred[Any]:
        result: Deferred[Any] = Deferred()

        def ended(future: Future[Any]) -> None:
            if result.called:
                return  # it was cancelled
            if error := future.exception():
                result.errback(Failure(error))
            else:
                result.callback(future.result())

        if self._driver == "blocking":
            running = in_thread(partial(method, *args, **kwargs))
        else:
            running = asyncio.run_coroutine_threadsafe(method(*args, **kwargs), _loop())
        running.add_done_callback(partial(self._reactor.callFromThread, ended))
        return result


@cache
def _loop() -> asyncio.AbstractEventLoop:
    loop = asyncio.new_event_loop()
    in_thread(loop.run_forever)
    return loop
