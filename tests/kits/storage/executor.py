"""An executor whose calls wait until the test releases them, to simulate a slow disk."""

from __future__ import annotations

import random
from collections import deque
from collections.abc import Callable
from typing import Any

from twisted.internet.defer import Deferred
from twisted.python.failure import Failure
from zope.interface import implementer

from zlayer_consensus.storage import IExecutor

__all__ = ["HeldExecutor"]


@implementer(IExecutor)
class HeldExecutor:
    """Holds back every call and its result until the test releases them."""

    def __init__(self) -> None:
        self.jobs: deque[tuple[Deferred[Any], Callable[..., Any], tuple[Any, ...]]] = deque()
        self._done: deque[tuple[Deferred[Any], Any]] = deque()

    def run(self, call: Callable[..., Any], *args: Any) -> Deferred[Any]:
        done: Deferred[Any] = Deferred()
        self.jobs.append((done, call, args))
        return done

    def stop(self) -> Deferred[None]:
        return self.run(lambda: None)

    @property
    def idle(self) -> bool:
        return not self.jobs and not self._done

    def work(self) -> None:
        """Run the oldest call, and keep its result."""
        done, call, args = self.jobs.popleft()
        try:
            self._done.append((done, call(*args)))
        except Exception:
            self._done.append((done, Failure()))

    def deliver_result(self) -> None:
        """Fire the Deferred of the oldest result."""
        done, result = self._done.popleft()
        if done.called:
            return
        if isinstance(result, Failure):
            done.errback(result)
        else:
            done.callback(result)

    def step(self, draw: random.Random) -> None:
        """Either run a call or deliver a result, at random."""
        if self._done and (not self.jobs or draw.random() < 0.5):
            self.deliver_result()
        elif self.jobs:
            self.work()

    def release(self) -> None:
        """Run the oldest call, and fire its Deferred."""
        self.work()
        self.deliver_result()

    def release_all(self) -> None:
        """Run every call, including those that are made meanwhile."""
        while not self.idle:
            if self._done:
                self.deliver_result()
            else:
                self.work()
