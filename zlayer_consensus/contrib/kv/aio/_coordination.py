"""Watches, leases, locks and elections for asyncio programs. They run on the private reactor."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Awaitable, Callable
from contextlib import AsyncExitStack
from typing import Any, Final, Self, TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.task import LoopingCall

from ...._adapters.methods import Proxy, async_method, bind
from ...._util.functions import with_fields_of
from ....errors import ConsensusError
from ... import kv
from .._adapters.coordination import BaseElection, BaseLease, BaseLock, BaseWatchStream
from .._adapters.iterators import take_next
from .._client._iterators import raises_if_resumed
from .._errors import LockLost

_T = TypeVar("_T")
_LOOP_CHECK_SECONDS: Final = 1.0


class _Block(Proxy[Any]):
    """The ``async with`` block of a lease or a lock. It ends with its event loop at the latest."""

    _loop: asyncio.AbstractEventLoop | None = None

    def _enter(self) -> None:
        """Watch the running loop. If a program closes it with the task still in the block, no code of that runs."""
        loop = self._loop = asyncio.get_running_loop()

        def check() -> None:
            if loop.is_closed():
                self._end()

        def start() -> None:
            checks = LoopingCall(check)
            checks.clock = self._reactor
            _ = checks.start(_LOOP_CHECK_SECONDS)
            _ = self._target.when_ended().addCallback(lambda _: checks.stop())

        self._reactor.post(start)

    def _end(self) -> None:
        _ = Deferred.fromCoroutine(self._target.__aexit__(GeneratorExit))

    async def __aexit__(self, kind: type[BaseException] | None, *_error: object) -> None:
        if kind is not None and not self._is_on_its_loop():  # the garbage collector destroys the task
            self._reactor.post(self._end)
        elif kind is None or not self._reactor.is_inherited:  # a forked child may leave the block with sys.exit
            await self._reactor.acall(lambda: self._target.__aexit__(kind))

    def _is_on_its_loop(self) -> bool:
        try:
            return self._loop is asyncio.get_running_loop()
        except RuntimeError:
            return False


class WatchStream(BaseWatchStream):
    """A :class:`~zlayer_consensus.contrib.kv.WatchStream` for ``async with`` and ``async for``.

    A read that is cancelled loses no event. A watch that nothing refers to any more is closed.
    """

    @with_fields_of(kv.WatchStream.start)
    async def start(self) -> Self:
        """Start the watch, and return it. The first read starts it, too."""
        await self._reactor.acall(self._start)
        return self

    @with_fields_of(kv.WatchStream.read)
    async def read(self, *, timeout: float | None = None) -> tuple[kv.Event, ...]:
        """Wait for the next events, for ``timeout`` seconds or without a limit; return those of whole revisions."""
        if self._must_fetch():
            await self._reactor.acall(lambda: self._fetch(timeout))
        return self._take()

    async def close(self) -> None:
        """End the watch, and with it an iteration in another task. Idempotent."""
        await self._reactor.acall(self._close)

    def __aiter__(self) -> Self:
        return self

    async def __anext__(self) -> kv.Event:
        if self._must_fetch():
            await self._reactor.acall(self._fetch)
        if events := self._take(1):
            return events[0]
        raise StopAsyncIteration

    async def __aenter__(self) -> Self:
        return await self.start()

    async def __aexit__(self, *_error: object) -> None:
        if not self._reactor.is_inherited:
            await self.close()


class Lease(BaseLease, _Block):
    """A :class:`~zlayer_consensus.contrib.kv.Lease` for ``async with``. It is renewed in the background."""

    revoke = async_method(kv.Lease.revoke)

    @with_fields_of(kv.Lease.grant)
    async def grant(self, *, timeout: float | None = None) -> Self:
        """Create the lease within ``timeout`` seconds, start to renew it, and return it."""
        await self._reactor.acall(lambda: self._target.grant(timeout=timeout), undo=kv.Lease.revoke)
        return self

    async def abandon(self, reason: str = "it was abandoned") -> None:
        """Treat the lease as lost: stop renewing it, so that the cluster ends it after its time to live.

        :param reason: the text of its ``LeaseLost``.
        """
        await self._reactor.acall(lambda: self._target.abandon(reason))

    async def when_ended(self) -> ConsensusError | None:
        """Wait until the lease ends. Return a :exc:`~.LeaseLost`, or None if it was revoked."""
        return await self._reactor.acall(self._target.when_ended)

    async def __aenter__(self) -> Self:
        self._enter()
        return await self.grant()


class Lock(BaseLock, _Block):
    """A :class:`~zlayer_consensus.contrib.kv.Lock` for ``async with``.

    The block is not interrupted if the lock is lost, but it then ends with :exc:`~.LockLost`.
    """

    release = async_method(kv.Lock.release)

    @property
    def lease(self) -> Lease:
        """The lease of this acquisition. Keys that are attached to it are deleted when the lock is released."""
        return Lease(self._reactor, self._target.lease)

    @with_fields_of(kv.Lock.acquire)
    async def acquire(self) -> Self:
        """Wait for the lock, and return it. If this fails, the contender leaves the queue."""
        await self._reactor.acall(self._target.acquire, undo=kv.Lock.release)
        return self

    async def run(self, work: Callable[[Self], Awaitable[_T]]) -> _T:
        """Acquire the lock unless that is done, await ``work(lock)``, and release the lock; return the work's result.

        :param work: is cancelled as soon as the lock is lost, or this call is cancelled. The lock is released when it
            has ended. Cancellation does not stop a thread that it has started, so it has to wait for that itself.
        :raises LockLost: if the lock was lost before the work had ended.
        """
        self._enter()
        if not self._was_acquired():
            await self.acquire()
        async with AsyncExitStack() as stack:
            stack.push_async_exit(self)
            if self.held:
                working = asyncio.ensure_future(work(self))
                ended = asyncio.create_task(self.when_ended())
                ended.add_done_callback(lambda _: working.cancel())
                stack.callback(ended.cancel)
                try:
                    return await working  # a cancellation is passed on, and this goes on waiting
                except asyncio.CancelledError:
                    caller = asyncio.current_task()
                    if not ended.done() or (caller is not None and caller.cancelling()):
                        raise
        raise LockLost(self.name.decode(errors="backslashreplace"), "it is no longer held")

    def _was_acquired(self) -> bool:
        try:
            return self.token > 0
        except RuntimeError:
            return False

    async def when_ended(self) -> ConsensusError | None:
        """Wait until the lock ends. Return a :exc:`~.LockLost`, or None if it was released."""
        return await self._reactor.acall(self._target.when_ended)

    async def __aenter__(self) -> Self:
        self._enter()
        return await self.acquire()


class Election(BaseElection):
    """An :class:`~zlayer_consensus.contrib.kv.Election` for asyncio."""

    proclaim = async_method(kv.Election.proclaim)
    resign = async_method(kv.Election.resign)
    leader = async_method(kv.Election.leader)

    @raises_if_resumed
    async def observe(self) -> AsyncIterator[kv.KeyValue | None]:
        """Iterate over the results of :meth:`leader`: the present one, and then each time that it has changed.

        A state that lasts only briefly may be left out. While the cluster is not available, the iteration waits.
        """
        source = self._target.observe()
        while items := await self._reactor.acall(lambda: take_next(source)):
            yield items[0]

    @with_fields_of(kv.Election.campaign)
    async def campaign(self, value: bytes | str, *, timeout: float | None = None) -> Lock:
        """Wait until this candidate leads with ``value``, for ``timeout`` seconds at most; return its lock."""
        campaign = bind(self._target.campaign, value, timeout=timeout)
        return Lock(self._reactor, await self._reactor.acall(campaign, undo=kv.Lock.release))
