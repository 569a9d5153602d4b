"""``while_leased`` and ``run_process`` for asyncio programs."""

from __future__ import annotations

import asyncio
import os
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import IO, Any, TypeVar, cast

from .._adapters.leases import Holder, Run, run_job
from .._calls.synchronization import Event
from ..client import AsyncioDriver, Lease
from ._calls import Calls

_T = TypeVar("_T")


async def while_leased(
    calls: Calls[Any, Any], work: Callable[[Lease], Awaitable[_T]], *, ttl: float = 10, overrun: float = 0
) -> _T:
    """Run ``work(lease)`` as a task under a new lease, and again under another if that is lost; return its result.

    This is :func:`zlayer_consensus.while_leased` for asyncio. The library's thread renews the lease, so work that
    blocks the loop keeps it, but is cancelled only when the loop runs again. A cancellation of the caller is passed on
    to ``work`` once, and is raised when that has ended and the lease is released.

    :param calls: a :class:`Node` that has started, or an :class:`ApplicationClient`.
    :param work: a coroutine function, which gets a :class:`zlayer_consensus.Lease`.
    :param ttl: the time to live in seconds, from 1 to a day.
    :param overrun: see :func:`zlayer_consensus.while_leased`. With it, **the work may run at two holders at once.**
    :raises TypeError: if ``calls`` is anything else.
    """
    if not (issubclass(type(calls), Calls) and hasattr(calls, "_background")):
        raise TypeError(f"this while_leased needs a node or a client for asyncio, not {calls!r}")
    holder = Holder(calls._background(), asyncio.get_running_loop().is_closed)

    caller = asyncio.current_task()
    assert caller is not None
    earlier_cancellations = caller.cancelling()

    async def run_task(run: Run) -> _T:
        # If all tasks are cancelled, the work may run before its caller. The count of the work's own task says nothing:
        # before Python 3.13, a TaskGroup that has failed leaves it raised.
        run.lease.interrupt_while(lambda: caller.cancelling() > earlier_cancellations)
        task = asyncio.ensure_future(work(run.lease))
        ended = Event[Any]()
        task.add_done_callback(ended.set)
        try:
            while not task.done() and not run.cancelled.is_set:
                await holder.wait(ended, run.cancelled)
        finally:
            task.cancel()

        while not task.done():
            await holder.wait(ended)
        return task.result()

    return cast("_T", await holder.hold(run_task, ttl, overrun))


async def run_process(
    lease: Lease,
    args: Sequence[str | os.PathLike[str]],
    *,
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    stdout: IO[Any] | int | None = None,
    stderr: IO[Any] | int | None = None,
    grace: float = 0,
) -> int:
    """Run a program whose processes cannot outlive a lease; return its exit code.

    This is :func:`zlayer_consensus.run_process` for asyncio. The job stops in time even if the event loop is blocked. A
    cancellation stops it, too, and is raised when its processes have ended.

    :param lease: the lease that :func:`while_leased` has given to the work.
    :param args, cwd, env, stdout, stderr, grace: see :func:`zlayer_consensus.run_process`, also for the errors.
    """
    if not isinstance(lease, Lease):
        raise TypeError(f"this run_process needs the Lease that aio.while_leased gives to the work, not {lease!r}")
    return await run_job(AsyncioDriver(None), lease, args, cwd=cwd, env=env, stdout=stdout, stderr=stderr, grace=grace)
