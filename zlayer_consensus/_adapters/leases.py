"""Runs Twisted's ``while_leased`` and ``run_process`` in the background, for a caller's thread or event loop."""

from __future__ import annotations

import asyncio
import math
import subprocess
from collections.abc import Awaitable, Callable
from contextlib import suppress
from functools import partial
from typing import Any, NamedTuple, NoReturn

from twisted.internet.defer import CancelledError, Deferred, DeferredQueue, TimeoutError, maybeDeferred

from .._calls.application import Calls
from .._calls.synchronization import Event, Timing, wait
from ..client import Lease, run_process, while_leased
from .reactor import PrivateReactor, result_of


class Background(NamedTuple):
    """Where the leases of a node or a client are renewed.

    :param send: has a function called in the thread of ``calls``.
    :param timing: for the waits of the caller.
    """

    calls: Calls[Any, Any]
    send: Callable[[Callable[[], object]], object]
    timing: Timing


class Run(NamedTuple):
    """One run of the work."""

    lease: Lease
    cancelled: Event[Any]


class Holder:
    """One call of ``while_leased``.

    :param is_deserted: returns whether the caller can never go on. Any thread may call it.
    """

    def __init__(self, background: Background, is_deserted: Callable[[], bool] = lambda: False) -> None:
        self._is_deserted = is_deserted
        self.timing = background.timing
        self._background = background
        self._started = Event[Any]()
        """Its value is the next ``Run``."""
        self._ended = Event[Any]()
        self._outcomes: DeferredQueue[tuple[Any, BaseException | None]] = DeferredQueue()
        self._running: Deferred[Any] | None = None
        self._interruption: BaseException | None = None

    async def hold(self, work: Callable[[Run], Awaitable[Any]], ttl: float, overrun: float) -> Any:
        """Await ``work`` for each lease; return or raise as ``while_leased`` does."""
        try:
            self._background.send(partial(self._start, ttl, overrun))
            while not self._ended.is_set:
                await self.wait(self._started, self._ended)
                if (run := self._started.value) is not None:
                    self._started = Event()
                    outcome = await self._outcome_of(work, run)
                    self._background.send(partial(self._outcomes.put, outcome))
        except BaseException as error:  # such as Ctrl-C. The lease then runs out, because a thread may be left.
            with suppress(RuntimeError):  # in a forked child, or at the end of the program
                self._background.send(self._cancel)
                self._background.send(partial(self._outcomes.put, (None, error)))
            raise

        if self._interruption is not None:
            raise self._interruption
        return result_of(self._ended.value)

    async def wait(self, *events: Event[Any]) -> None:
        """Wait for an event. If the caller's task is cancelled, pass that on, and return."""
        try:
            await wait(self.timing, math.inf, *events)
        except asyncio.CancelledError as error:
            if self._interruption is None:  # anyio repeats it in each turn, and Twisted would nest them all
                self._background.send(self._cancel)
            self._interruption = error

    async def _outcome_of(self, work: Callable[[Run], Awaitable[Any]], run: Run) -> tuple[Any, BaseException | None]:
        if self._interruption is not None or not run.lease.alive:  # the caller's loop may have been blocked
            return None, CancelledError()
        try:
            return await work(run), None
        except (Exception, asyncio.CancelledError) as error:
            return None, error

    # These run in the background.

    def _start(self, ttl: float, overrun: float) -> None:
        self._running = maybeDeferred(while_leased, self._background.calls, self._work, ttl=ttl, overrun=overrun)
        _ = self._running.addBoth(self._ended.set)

    def _cancel(self) -> None:
        if self._running is not None:
            self._running.cancel()

    async def _work(self, lease: Lease) -> Any:
        run = Run(lease, Event())
        self._started.set(run)
        while True:
            try:
                result, error = await self._outcomes.get().addTimeout(lease.ttl / 3, self._background.calls.clock)
            except CancelledError:
                run.cancelled.set()
            except TimeoutError:
                if self._is_deserted():
                    raise RuntimeError("the event loop of while_leased was closed") from None
            else:
                if error is not None:
                    raise error
                return result


async def run_job(timing: Timing, lease: Lease, args: Any, timeout: float = math.inf, **options: Any) -> int:
    """Await ``run_process``. If the caller is interrupted, or at the timeout, stop the job; raise once it has ended."""
    reactor = lease.reactor_for_job()
    if not isinstance(reactor, PrivateReactor):
        raise RuntimeError("this lease is from Twisted's while_leased, so use Twisted's run_process")
    ended = Event[Any]()
    jobs: list[Deferred[Any]] = []

    def time_out(_outcome: object, _seconds: float) -> NoReturn:
        raise subprocess.TimeoutExpired(args, timeout)

    def start() -> None:
        job = maybeDeferred(run_process, lease, args, **options)
        if timeout < math.inf:
            _ = job.addTimeout(timeout, reactor, time_out)
        jobs.append(job.addBoth(ended.set))

    interruption: BaseException | None = None
    reactor.send(start)
    while not ended.is_set:
        try:
            await wait(timing, math.inf, ended)
        except BaseException as error:  # such as Ctrl-C, of which the second does not wait
            if interruption is None:
                reactor.post(lambda: jobs[0].cancel())
            if isinstance(error, GeneratorExit) or (interruption and not isinstance(error, asyncio.CancelledError)):
                raise
            interruption = error

    if interruption is not None:
        raise interruption
    exit_code: int = result_of(ended.value)
    return exit_code
