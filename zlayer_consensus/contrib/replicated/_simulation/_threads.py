"""The threads of a process that runs a class: the node's workers, and the executors of the state machine."""

from __future__ import annotations

import os
import random as global_random
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from random import Random
from traceback import FrameSummary
from typing import Any, TypeVar

from twisted.internet.defer import Deferred, execute
from twisted.python.monkey import MonkeyPatcher
from zope.interface import implementer

from ...._seam import Context, ProcessClock, SimulatedExecutor
from ....storage import IExecutor

_T = TypeVar("_T")

_SLOW_TIMEOUTS = 3.0
"""A slow method takes up to so many minimum election timeouts."""
_INTERRUPTIBLE = 0.7
"""The share of interruptions that end a method. The others meet C code, or are caught."""


class Traps:
    """The faults of one run that wait for a method, at whichever node."""

    def __init__(self) -> None:
        self.after_command: list[Callable[[int], object]] = []
        """Each is called once, with the node's id, when a leader has evaluated a command and has yet to append it."""
        self.after_timer: list[Callable[[int], object]] = []
        """The same for a timer, but called in the worker, before the time that the method takes is drawn."""


class Threads:
    """Decides when the threads of a process do their work, and what its methods get from the clock and from chance.

    :param wall_clock: returns the time of day of the machine.
    """

    def __init__(
        self, context: Context, traps: Traps, clock: ProcessClock, random: Random, wall_clock: Callable[[], float]
    ) -> None:
        self.clock = clock
        self.random = random
        self.is_inline = False
        """Whether executors do their work at once, because the simulator itself is calling the state machine."""
        self.slow_apply_until = 0.0
        """The simulated time before which it takes long to apply changes."""
        self.hang = 0.0
        """If set, the method that is running takes so many seconds, and cannot be interrupted."""
        self._context = context
        self._traps = traps
        self._wall_clock = wall_clock
        self._writers: list[SimulatedExecutor] = []

    def make_executor(self, name: str) -> IExecutor:
        """See :meth:`IEvaluatingMachine.use_threads`."""
        executor = _Executor(self)
        if name == "sqlite changes":
            self._writers.append(executor)
        return executor

    def make_worker(self, name: str) -> _Worker:
        """Return a worker for the node."""
        duration = self._task_duration if name.startswith("task ") else self.duration
        return _Worker(self, duration, self._evaluated if name == "commands" else lambda: None)

    def _evaluated(self) -> None:
        if waiting := self._traps.after_command:
            self._context.later(0.0, waiting.pop(0), self.clock.node_id)

    def timer_evaluated(self) -> None:
        """Note that the worker has evaluated a timer in its present step."""
        if waiting := self._traps.after_timer:
            waiting.pop(0)(self.clock.node_id)

    def apply_delay(self) -> float:
        """Draw how many seconds longer than usual it takes to apply a batch of changes."""
        context = self._context
        is_slow = context.timeline.now < self.slow_apply_until and not context.is_converging
        return self.random.uniform(0.0, context.config.election_timeout_min / 2) if is_slow else 0.0

    @property
    def is_locked(self) -> bool:
        """Whether a method would have to wait for the write lock of a database. That would block the simulator."""
        return any(each.is_busy for each in self._writers)

    def latency(self) -> float:
        """Draw how many seconds an ordinary piece of work takes."""
        return self._context.knobs.method_time * self.random.expovariate(1.0)

    def duration(self) -> float:
        """Draw how many seconds a method takes."""
        context = self._context
        if context.is_converging or self.random.random() >= context.knobs.slow_methods:
            return self.latency()
        seconds = self.random.uniform(0.0, _SLOW_TIMEOUTS * context.config.election_timeout_min)
        context.harm("method over its limit" if seconds > context.config.method_timeout else "slow method")
        context.trace("slow method", f"node {self.clock.node_id} for {seconds:.3f} s")
        return seconds

    def _task_duration(self) -> float:
        """Draw how many seconds a task takes. Some outlast their leader."""
        return self.latency() if self._context.is_converging else self._context.span(self.random)

    @contextmanager
    def seeded(self) -> Iterator[None]:
        """Let ``time.time``, ``os.urandom`` (and with it ``uuid4``) and the module ``random`` follow from the seed."""
        state = global_random.getstate()
        global_random.seed(self.random.getrandbits(32))
        try:
            with MonkeyPatcher((time, "time", self._wall_clock), (os, "urandom", self.random.randbytes)):
                yield
        finally:
            global_random.setstate(state)


@implementer(IExecutor)
class _Executor(SimulatedExecutor):
    def __init__(self, threads: Threads) -> None:
        super().__init__(threads.clock, threads.latency, lambda: threads.random.random() < 0.5)
        self._threads = threads

    def run(self, call: Callable[..., _T], *args: Any) -> Deferred[_T]:
        return execute(call, *args) if self._threads.is_inline else super().run(call, *args)


class _Worker:
    """See :class:`~zlayer_consensus.node.Worker`. Time passes before the first step, and after each.

    Like a thread, it goes on when its job was revoked.

    :param duration: draws how many seconds a step takes.
    :param stepped: called after each step.
    """

    def __init__(self, threads: Threads, duration: Callable[[], float], stepped: Callable[[], object]) -> None:
        self._threads = threads
        self._duration = duration
        self._stepped = stepped
        self._timer: Any = None
        self._hang = 0.0

    def run(self, steps: Iterator[None]) -> Deferred[None]:
        done: Deferred[None] = Deferred()
        self._step_in(self._threads.latency(), steps, done)
        return done

    def _step_in(self, seconds: float, steps: Iterator[None], done: Deferred[None]) -> None:
        self._timer = self._threads.clock.callLater(seconds, self._step, steps, done)

    def _step(self, steps: Iterator[None], done: Deferred[None]) -> None:
        threads = self._threads
        if threads.is_locked:
            self._step_in(threads.latency(), steps, done)
            return
        try:
            with threads.seeded():
                next(steps)
        except StopIteration:
            self._timer = threads.clock.callLater(threads.latency(), done.callback, None)
        except Exception:
            done.errback()
        else:
            self._stepped()
            self._hang = threads.hang
            threads.hang = 0.0
            self._step_in(self._hang or self._duration(), steps, done)

    def stack(self) -> list[FrameSummary]:
        return []

    def interrupt(self) -> None:
        if self._hang or self._timer is None or not self._timer.active():
            return
        if self._threads.random.random() < _INTERRUPTIBLE:
            self._timer.reset(0)

    def stop(self) -> None:
        pass
