"""Clusters of classes, whose methods can take simulated time."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field
from itertools import chain
from math import inf
from traceback import FrameSummary
from typing import Any, TypeVar
from unittest.mock import patch

from twisted.internet.defer import Deferred, DeferredQueue
from twisted.internet.interfaces import IReactorTime
from twisted.python.failure import Failure
from zope.interface import implementer

import zlayer_consensus as zc
from tests.kits.simulated_nodes.applications import ApplicationTestCase
from tests.kits.simulated_nodes.node_cluster import parts
from zlayer_consensus.contrib import replicated
from zlayer_consensus.contrib.replicated._node._processor import EvaluatingProcessor
from zlayer_consensus.contrib.replicated.sqlite._connections import ThreadReader
from zlayer_consensus.storage import IExecutor, InlineExecutor

_T = TypeVar("_T")
_SPENT: list[tuple[float, bool]] = []


def spend(seconds: float, *, can_be_interrupted: bool = True) -> None:
    """Let the call take so many seconds on the cluster's clock, or for ever. Outside a method, it delays a worker."""
    _SPENT.append((seconds, can_be_interrupted))


@implementer(IExecutor)
class TimedExecutor(InlineExecutor):
    """Gives the outcome of a call after the time that it has spent.

    A batch of queries cannot pause here, so it goes no further than the first query that spends time.
    """

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock

    def run(self, call: Callable[..., _T], *args: Any) -> Deferred[_T]:
        def may_be_shared(reader: ThreadReader) -> bool:
            return original(reader) and not any(seconds for seconds, _ in _SPENT)

        original = ThreadReader.may_be_shared
        with patch.object(ThreadReader, "may_be_shared", may_be_shared):
            outcome = super().run(call, *args)
        seconds, _SPENT[:] = sum(seconds for seconds, _ in _SPENT), []
        done: Deferred[_T] = Deferred()
        _ = outcome.addBoth(lambda result: self._clock.callLater(seconds, done.callback, result))
        return done


class TimedWorker:
    """Waits after each call for the time that it has spent, and goes on like a thread if its job was revoked."""

    def __init__(self, clock: IReactorTime) -> None:
        self._clock = clock
        self._can_be_interrupted = False

    def run(self, steps: Iterator[None]) -> Deferred[None]:
        self._done: Deferred[None] = Deferred()
        self._take(chain([None], steps))
        return self._done

    def _take(self, steps: Iterator[None]) -> None:
        self._can_be_interrupted = False
        try:
            for _ in steps:
                if _SPENT:
                    (seconds, self._can_be_interrupted), _SPENT[:] = _SPENT[0], []
                    self._wait = None if seconds == inf else self._clock.callLater(seconds, self._take, steps)
                    return
        except Exception:
            self._done.errback(Failure())
        else:
            self._done.callback(None)

    def stack(self) -> list[FrameSummary]:
        return []

    def interrupt(self) -> None:
        if self._can_be_interrupted:
            if self._wait is not None:
                self._wait.cancel()
            self._can_be_interrupted = False
            self._clock.callLater(0.02, self._take, iter(()))  # a thread needs a moment to end

    def stop(self) -> None:
        pass


class ClassTestCase(ApplicationTestCase):
    """Nodes on simulated disks, each of which can run another class."""

    def node_options(self) -> dict[str, Any]:
        clock = self.cluster.clock
        return {**super().node_options(), "make_worker": lambda _name: TimedWorker(clock)}

    def hold_changes(self, machine: Any) -> Callable[[int], None]:
        """Keep a machine from applying changes; return a function that lets so many further batches through."""
        permits, apply = DeferredQueue[None](), machine.apply
        self.patch(machine, "apply", lambda *arguments: permits.get().addCallback(lambda _: apply(*arguments)))

        def let_through(batches: int) -> None:
            for _ in range(batches):
                permits.put(None)

        return let_through


@dataclass
class Counter(replicated.Replicated):
    count: int = 0

    @replicated.command
    def add(self) -> int:
        self.count += 1
        return self.count

    @replicated.query
    def has_reached(self, count: int) -> bool:
        return self.count >= count


@dataclass
class Ledger(replicated.Replicated):
    """Its command fails for some numbers, after it has changed the state."""

    numbers: list[int] = field(default_factory=list)

    @replicated.command
    def add(self, number: int) -> int:
        self.numbers = [*self.numbers[-9:], number]
        if number % 7 == 0:
            raise KeyError(number)
        if number % 3 == 0:
            self.timers.set(Ledger.add(number // 3), after=0.1)
        return sum(self.numbers)

    @replicated.query
    def last(self) -> list[int]:
        return self.numbers


def processor_of(node: zc.ConsensusNode) -> EvaluatingProcessor:
    """Return the processor of a node that runs a class."""
    processor = parts(node).processor
    assert isinstance(processor, EvaluatingProcessor)
    return processor
