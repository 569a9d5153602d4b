"""Helpers for waiting: an end that interrupts work, a limit for concurrent work, and Deferreds in asyncio tasks."""

from __future__ import annotations

import asyncio
from collections import deque
from collections.abc import Callable, Coroutine
from typing import Any, TypeVar

from twisted.internet.defer import CancelledError, Deferred, ensureDeferred, succeed

from ..errors import ConsensusError

_T = TypeVar("_T")


class Ending:
    """The end of a client, a watch, a lease or a lock. It happens once, with an error or in order."""

    def __init__(self) -> None:
        self.has_happened = False
        self.error: ConsensusError | None = None
        self._callbacks: dict[object, Callable[[], object]] = {}

    def happen(self, error: ConsensusError | None = None) -> None:
        """Call the subscribers in order, unless the end has happened already."""
        if not self.has_happened:
            self.has_happened, self.error = True, error
            for key in list(self._callbacks):
                if (callback := self._callbacks.pop(key, None)) is not None:
                    callback()

    def subscribe(self, callback: Callable[[], object]) -> Callable[[], object]:
        """Call a function at the end, or at once after it; return a function that cancels the subscription."""
        key = object()
        if self.has_happened:
            callback()
        else:
            self._callbacks[key] = callback
        return lambda: self._callbacks.pop(key, None)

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
        if self.has_happened:
            raise self.error.with_traceback(None) if self.error else CancelledError()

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


class Slots:
    """A semaphore. Unlike Twisted's, it does not recurse when thousands of waiters release their slots at once."""

    def __init__(self, count: int) -> None:
        self._free = count
        self._waiting: deque[Deferred[None]] = deque()
        self._is_waking = False

    def acquire(self) -> Deferred[None]:
        """Wait for a slot, in the order of arrival. Cancelling the Deferred leaves the queue."""
        turn: Deferred[None] = Deferred(self._waiting.remove)
        self._waiting.append(turn)
        self._wake()
        return turn

    def release(self) -> None:
        """Give a slot back."""
        self._free += 1
        self._wake()

    def _wake(self) -> None:
        if not self._is_waking:
            self._is_waking = True
            while self._waiting and self._free:
                self._free -= 1
                self._waiting.popleft().callback(None)
            self._is_waking = False


async def in_caller(deferred: Deferred[_T]) -> _T:
    """Wait for a Deferred in the caller's coroutine, whether Twisted or an asyncio task runs that.

    This is for ``async with`` and ``async for``, where the caller has no place to write ``asFuture``.
    """
    try:
        task = asyncio.current_task()
    except RuntimeError:  # no event loop is running
        task = None
    if task is None:
        return await deferred
    loop = task.get_loop()
    # The task may only have started a coroutine of Twisted. That continues at once after a bare yield, but a task
    # continues in the next iteration of the loop.
    iterated: list[bool] = []
    loop.call_soon(iterated.append, True)
    try:
        await asyncio.sleep(0)
    except asyncio.CancelledError:
        deferred.addErrback(lambda _: None).cancel()
        raise
    return await (deferred.asFuture(loop) if iterated else deferred)
