"""Executors for blocking calls, which run one at a time and in order."""

from __future__ import annotations

from collections.abc import Callable
from queue import SimpleQueue
from threading import Thread, main_thread
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, maybeDeferred, succeed
from twisted.python.failure import Failure
from zope.interface import Interface, implementer

_T = TypeVar("_T")


class IExecutor(Interface):
    """Runs blocking calls one at a time, in the order of submission."""

    def run(call: Callable[..., Any], *args: Any) -> Deferred[Any]:
        """Run ``call(*args)``; fires in the reactor thread with the call's result or exception.

        Cancelling the Deferred only ends the wait: the call runs anyway.
        """

    def stop() -> Deferred[None]:
        """Release the thread when all submitted calls have ended; fires afterwards. Idempotent."""


@implementer(IExecutor)
class InlineExecutor:
    """Runs each call immediately in the caller's thread, for stores in memory, simulated file systems and tests."""

    def run(self, call: Callable[..., _T], *args: Any) -> Deferred[_T]:
        """See :meth:`IExecutor.run`; the returned Deferred has already fired."""
        return maybeDeferred(call, *args)

    def stop(self) -> Deferred[None]:
        """See :meth:`IExecutor.stop`."""
        return succeed(None)


@implementer(IExecutor)
class ThreadExecutor:
    """Runs the calls in a thread of its own.

    The reactor's pool is unsuitable: its ten threads would reorder writes, and a stalled disk would block name lookups.

    :param reactor: provides ``IReactorFromThreads``.
    :param name: the thread's name.
    """

    def __init__(self, reactor: Any, name: str) -> None:
        self._reactor = reactor
        self._calls: SimpleQueue[tuple[Callable[..., Any], tuple[Any, ...], Deferred[Any]] | None] = SimpleQueue()
        self._name = name
        self._started = False
        self._stopped = False

    def run(self, call: Callable[..., _T], *args: Any) -> Deferred[_T]:
        """Run ``call(*args)`` with these ``args`` after all earlier calls; fires with its result, in the reactor.

        The first call starts the thread.

        :raises RuntimeError: after ``stop``.
        """
        if self._stopped:
            raise RuntimeError("the executor was stopped")

        if not self._started:
            # The thread cannot be created earlier: twistd forks after it has made the service, and since Python 3.13 a
            # Thread object from before a fork cannot be started. It is a daemon thread, so that a hanging disk cannot
            # block the exit.
            try:
                Thread(target=self._work, name=self._name, daemon=True).start()
            except RuntimeError:
                if main_thread().is_alive():
                    raise
                # Early releases of Python 3.12 refuse to start a thread while the program is ending.
                return maybeDeferred(call, *args)
            self._started = True

        done: Deferred[_T] = Deferred()
        self._calls.put((call, args, done))
        return done

    def _work(self) -> None:
        while (next_call := self._calls.get()) is not None:
            call, args, done = next_call
            try:
                result = call(*args)
            except BaseException:
                result = Failure()
            self._reactor.callFromThread(done.callback, result)

    def stop(self) -> Deferred[None]:
        """End the thread when all submitted calls have ended; fires afterwards. Idempotent."""
        if self._stopped or not self._started:
            self._stopped = True
            return succeed(None)

        # Calls run in order, so this one ends after all others.
        last = self.run(_nothing)
        self._stopped = True
        self._calls.put(None)
        return last


def _nothing() -> None:
    return None
