"""Workers, which run the methods of an application: in a thread, or synchronously if the clock is a test clock."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from functools import partial
from threading import Lock, Thread, current_thread
from traceback import FrameSummary
from typing import Protocol

from twisted.internet.defer import Deferred, execute
from twisted.internet.interfaces import IReactorFromThreads, IReactorTime

from ..._util.threads import interrupt, release_log_handlers, stack_of
from ...storage import ThreadExecutor


class Worker(Protocol):
    """Runs one job at a time. A job is an iterator, so that a simulation can let time pass between its steps."""

    def run(self, steps: Iterator[None]) -> Deferred[None]:
        """Run a job by exhausting ``steps``. The Deferred fires in the reactor's thread."""

    def stack(self) -> list[FrameSummary]:
        """Return the stack frames of the application's code that the job is executing."""

    def interrupt(self) -> None:
        """Try to end the job by raising an exception in it. The worker is given no further job afterwards."""

    def stop(self) -> None:
        """Release the worker when its job has ended."""


def workers_for(clock: IReactorTime) -> Callable[[str], Worker]:
    """Return a function that takes a name and makes a worker. The workers have threads if the clock is a reactor."""
    if IReactorFromThreads.providedBy(clock):
        return partial(_ThreadWorker, clock)
    return lambda _name: _InlineWorker()


class _ThreadWorker:
    def __init__(self, reactor: IReactorTime, name: str) -> None:
        self._executor = ThreadExecutor(reactor, name)
        self._thread: Thread | None = None
        """The thread, while it runs a job."""
        self._was_interrupted = False
        self._interrupt_lock = Lock()
        """Held to interrupt the job, and to mark its end. An interruption that arrived after the job would end the
        thread without a result."""

    def run(self, steps: Iterator[None]) -> Deferred[None]:
        return self._executor.run(self._work, steps)

    def _work(self, steps: Iterator[None]) -> None:
        self._thread = current_thread()
        try:
            _exhaust(steps)
        finally:
            with self._interrupt_lock:
                self._thread = None
            if self._was_interrupted:
                release_log_handlers()

    def stack(self) -> list[FrameSummary]:
        thread = self._thread
        return [] if thread is None else stack_of(thread)

    def interrupt(self) -> None:
        if self._interrupt_lock.acquire(blocking=False):  # otherwise the job is over
            try:
                thread = self._thread
                if thread is not None:
                    self._was_interrupted = True
                    interrupt(thread)
            finally:
                self._interrupt_lock.release()

    def stop(self) -> None:
        _ = self._executor.stop()


class _InlineWorker:
    """Runs each job to its end within :meth:`run`, so there is never one to inspect, to interrupt or to wait for."""

    def run(self, steps: Iterator[None]) -> Deferred[None]:
        return execute(_exhaust, steps)

    def stack(self) -> list[FrameSummary]:
        return []

    def interrupt(self) -> None:
        pass

    def stop(self) -> None:
        pass


def _exhaust(steps: Iterator[None]) -> None:
    for _ in steps:
        pass
