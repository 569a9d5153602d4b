"""``while_leased`` and ``run_process`` for programs with ordinary, blocking calls."""

from __future__ import annotations

import math
import os
from collections.abc import Callable, Mapping, Sequence
from typing import IO, Any, TypeVar, cast

from .._adapters.leases import Holder, Run, run_job
from .._adapters.process import this_process
from .._calls.leases import lease_ended
from .._calls.synchronization import Timing, wait
from .._util.functions import check_has_run
from ..client import run_blocking
from ._calls import Calls

_T = TypeVar("_T")


class Lease:
    """A :class:`zlayer_consensus.Lease`, as the work of :func:`while_leased` gets it. Any thread can use it."""

    def __init__(self, run: Run, timing: Timing) -> None:
        """Use :func:`while_leased` instead.

        :meta private:
        """
        self.id = run.lease.id
        """The id, for the commands that claim something with this lease, or depend on such a claim."""
        self.ttl = run.lease.ttl
        """The time to live, in seconds."""
        self._run = run
        self._timing = timing

    @property
    def remaining(self) -> float:
        """The seconds for which the holder can rely on the lease without another renewal; 0 unless it is alive."""
        return self._run.lease.remaining

    @property
    def alive(self) -> bool:
        """Whether the lease is neither lost nor given up."""
        return self._run.lease.alive

    def sleep(self, seconds: float) -> None:
        """Let time pass, unless the lease is lost first.

        :param seconds: how long. With 0, this only checks the lease.
        :raises DomainError: ``lease_ended``, as soon as the lease is not alive. The work then starts again.
        """
        if self.alive:
            run_blocking(wait(self._timing, seconds, self._run.cancelled))
        if not self.alive or self._run.cancelled.is_set:
            raise lease_ended(self.id, "it was lost, or given up")


def while_leased(calls: Calls[Any, Any], work: Callable[[Lease], _T], *, ttl: float = 10, overrun: float = 0) -> _T:
    """Call ``work(lease)`` under a new lease, and again under another if that is lost; return its result.

    This is :func:`zlayer_consensus.while_leased` for blocking programs. ``work`` runs in the caller's thread, while
    the library's thread renews the lease. After Ctrl-C, the lease is not released, and runs out.

    Nothing can cancel ``work``, so a job that is Python code has to check its lease. :meth:`Lease.sleep` raises as soon
    as the lease is lost, and ``work`` then starts again. Call it before each outside effect, and give the effect
    :attr:`Lease.remaining` as its timeout. A job of :func:`run_process` needs neither.

    .. code-block:: python

       for part in parts:
           lease.sleep(0)
           upload(part, timeout=lease.remaining)

    :param calls: a :class:`Node` that has started, or an :class:`ApplicationClient`.
    :param work: an ordinary function.
    :param ttl: the time to live in seconds, from 1 to a day.
    :param overrun: see :func:`zlayer_consensus.while_leased`. With it, **the work may run at two holders at once,**
        and :meth:`Lease.sleep` returns although no time is :attr:`~Lease.remaining`.
    :raises TypeError: if ``calls`` is anything else, or ``work`` is a coroutine function.
    :raises RuntimeError: if gevent or eventlet has replaced threads, because a busy greenlet would stop the renewals.
    """
    if not (issubclass(type(calls), Calls) and hasattr(calls, "_background")):
        raise TypeError(f"this while_leased needs a blocking node or client, not {calls!r}")
    this_process().check_may_block()
    holder = Holder(calls._background())

    async def call(run: Run) -> _T:
        result = work(Lease(run, holder.timing))
        check_has_run("the work", result)
        return result

    return cast("_T", run_blocking(holder.hold(call, ttl, overrun)))


def run_process(
    lease: Lease,
    args: Sequence[str | os.PathLike[str]],
    *,
    cwd: str | os.PathLike[str] | None = None,
    env: Mapping[str, str] | None = None,
    stdout: IO[Any] | int | None = None,
    stderr: IO[Any] | int | None = None,
    grace: float = 0,
    timeout: float | None = None,
) -> int:
    """Run a program whose processes cannot outlive a lease; return its exit code.

    This is :func:`zlayer_consensus.run_process` for blocking programs. Ctrl-C, or ``sys.exit`` in a signal handler,
    stops the job, and is raised when its processes have ended. This process then refuses commands with the lease.

    :param lease: the lease that :func:`while_leased` has given to the work.
    :param args, cwd, env, stdout, stderr, grace: see :func:`zlayer_consensus.run_process`, also for the errors.
    :param timeout: the seconds after which the job is stopped; by default, there is no limit.
    :raises subprocess.TimeoutExpired: after the timeout, when the job's processes have ended. The lease stays usable,
        so that the work can record the failure.
    """
    if not isinstance(lease, Lease):
        raise TypeError(f"this run_process needs the Lease that blocking.while_leased gives to the work, not {lease!r}")
    this_process().check_may_block()
    if timeout is not None and not timeout >= 0:
        raise ValueError(f"timeout must be a number of seconds from 0 on, or None, not {timeout!r}")

    seconds = math.inf if timeout is None else timeout
    options = {"cwd": cwd, "env": env, "stdout": stdout, "stderr": stderr, "grace": grace}
    try:
        return run_blocking(run_job(lease._timing, lease._run.lease, args, seconds, **options))
    except (KeyboardInterrupt, SystemExit):  # for blocking work, these are the cancellation
        lease._run.lease.interrupt()
        raise
