"""Helpers for Twisted clients: methods that return Deferreds, a signal for an end, and a check of the thread."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress
from threading import current_thread, get_ident
from typing import Any, Concatenate, ParamSpec, TypeVar

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed
from twisted.internet.interfaces import IReactorFromThreads

from ..._util.deferreds import for_caller
from ..._util.functions import named_like
from ...errors import ConsensusError

_P = ParamSpec("_P")
_T = TypeVar("_T")


def deferred_method(
    original: Callable[Concatenate[Any, _P], Coroutine[Any, Any, _T]], part: str
) -> Callable[Concatenate[Any, _P], Deferred[_T]]:
    """Return a method for a Twisted client, which awaits a method of the client's attribute ``part``."""

    @for_caller
    def method(self: Any, /, *args: Any, **kwargs: Any) -> Deferred[_T]:
        return Deferred.fromCoroutine(original(getattr(self, part), *args, **kwargs))

    return named_like(original, method, "Deferred[{}]")


class EndSignal:
    """The end of a client, a watch, a lease or a lock. It happens once, with or without an error."""

    def __init__(self) -> None:
        self.has_happened = False
        self.error: ConsensusError | None = None
        self._callbacks: dict[object, Callable[[], object]] = {}

    def happen(self, error: ConsensusError | None = None) -> None:
        """Call the subscribers in order, unless the end has happened already."""
        if self.has_happened:
            return
        self.has_happened = True
        self.error = error

        for key in list(self._callbacks):
            callback = self._callbacks.pop(key, None)  # an earlier one may have cancelled this subscription
            if callback is not None:
                callback()

    def subscribe(self, callback: Callable[[], object]) -> Callable[[], object]:
        """Call a function at the end, or at once after it; return a function that cancels the subscription."""
        key = object()
        if self.has_happened:
            callback()
        else:
            self._callbacks[key] = callback
        return lambda: self._callbacks.pop(key, None)

    @for_caller
    def wait(self) -> Deferred[ConsensusError | None]:
        """Return a new Deferred that fires with :attr:`error` at the end."""
        if self.has_happened:
            return succeed(self.error)

        def cancel(_ended: object) -> None:
            unsubscribe()

        ended: Deferred[ConsensusError | None] = Deferred(cancel)
        unsubscribe = self.subscribe(lambda: ended.callback(self.error))
        return ended

    def check(self) -> None:
        """After the end, raise its error, or ``CancelledError`` if it has none."""
        if not self.has_happened:
            return
        if self.error:
            raise self.error.with_traceback(None)
        raise CancelledError

    async def interrupt(self, work: Deferred[_T] | Coroutine[Any, Any, _T]) -> _T:
        """Wait for some work. At the end, cancel it, and raise as :meth:`check` does."""
        running = ensureDeferred(work)
        unsubscribe = self.subscribe(running.cancel)
        try:
            return await running
        except CancelledError:
            self.check()
            raise
        finally:
            unsubscribe()


class ReactorThread:
    """The thread of a client's reactor, which is known once the reactor has run. A simulated clock has none."""

    def __init__(self, reactor: object) -> None:
        self._ident: int | None = None
        self._is_real = IReactorFromThreads.providedBy(reactor)
        if self._is_real:
            IReactorFromThreads(reactor).callFromThread(self._record)

    def check(self) -> None:
        """Raise ``RuntimeError`` in any other thread, and in an asyncio task, which could not await the result."""
        if self._is_real and _in_asyncio_task():
            raise RuntimeError("this client is for Twisted; in an asyncio task, use zlayer_consensus.aio")
        if self._ident is not None and get_ident() != self._ident:
            raise RuntimeError(
                f"the client was called from the thread {current_thread().name}, and not from the reactor's; use "
                "zlayer_consensus.blocking, or twisted.internet.threads.blockingCallFromThread"
            )

    def _record(self) -> None:
        self._ident = get_ident()


def _in_asyncio_task() -> bool:
    with suppress(RuntimeError):  # no event loop is running
        return asyncio.current_task() is not None
    return False
