"""Where the methods of an application run: in a thread, or at once on the clock of a test."""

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
        """Take all steps; fires on the reactor's thread."""

    def stack(self) -> list[FrameSummary]:
        """Return where the job is in the code of the application."""

    def interrupt(self) -> None:
        """Try to end the job, by an exception. The worker gets no further one."""

    def stop(self) -> None:
        """Release the worker when its job has ended."""


def workers_for(clock: IReactorTime) -> Callable[[str], Worker]:
    """Return a function that makes a worker with a name: a thread if the clock is a reactor."""
    return partial(_ThreadWorker, clock) if IReactorFromThreads.providedBy(clock) else lambda _name: _InlineWorker()


class _ThreadWorker:
    def __init__(self, reactor: IReactorTime, name: str) -> None:
        self._executor = ThreadExecutor(reactor, name)
        self._thread: Thread | None = None
        """The thread, while it runs a job."""
        self._was_interrupted = False
        self._leaving = Lock()
        """Keeps an interruption from arriving after the job, where it would end the thread without a result."""

    def run(self, steps: Iterator[None]) -> Deferred[None]:
        return self._executor.run(self._work, steps)

    def _work(self, steps: Iterator[None]) -> None:
        self._thread = current_thread()
        try:
            _take(steps)
        finally:
            with self._leaving:
                self._thread = None
            if self._was_interrupted:
                release_log_handlers()

    def stack(self) -> list[FrameSummary]:
        thread = self._thread
        return [] if thread is None else stack_of(thread)

    def interrupt(self) -> None:
        if self._leaving.acquire(blocking=False):  # otherwise the job is over
            try:
                if (thread := self._thread) is not None:
                    self._was_interrupted = True
                    interrupt(thread)
            finally:
                self._leaving.release()

    def stop(self) -> None:
        _ = self._executor.stop()


class _InlineWorker:
    """Its jobs have always ended, so there is nothing to inspect, to interrupt or to release."""

    def run(self, steps: Iterator[None]) -> Deferred[None]:
        return execute(_take, steps)

    def stack(self) -> list[FrameSummary]:
        return []

    def interrupt(self) -> None:
        pass

    def stop(self) -> None:
        pass


def _take(steps: Iterator[None]) -> None:
    for _ in steps:
        pass
