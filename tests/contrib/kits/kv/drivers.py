"""The store's client with each of the three drivers, behind one interface."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from concurrent.futures import Future
from functools import partial
from typing import Any, Final

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure

from tests.kits.web import drivers
from zlayer_consensus.contrib import kv
from zlayer_consensus.contrib.kv import aio as kv_aio
from zlayer_consensus.contrib.kv import blocking as kv_blocking

DRIVERS: Final = drivers.DRIVERS


class Driven(drivers.Driven):
    """A client of the store that runs in other threads."""

    twisted = kv.KeyValueClient
    blocking = kv_blocking.KeyValueClient
    aio = kv_aio.KeyValueClient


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
