"""Lets the time of a ``Cluster`` pass, and raises what fails meanwhile."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TypeVar

from twisted.internet.defer import Deferred
from twisted.internet.task import Clock
from twisted.python.failure import Failure

from ._cluster_nodes import ClusterNodes
from ._failures import Failures
from ._replica_check import ReplicaCheck

T = TypeVar("T")

LEAST_STEP = 0.001
"""The minimum step of the clock in seconds. Without it, a timer due within a rounding error would never fire."""


class ClusterTime:
    """Moves the manual clock of a cluster."""

    def __init__(self, clock: Clock, nodes: ClusterNodes, failures: Failures, replicas: ReplicaCheck) -> None:
        self.clock = clock
        self._nodes = nodes
        self._failures = failures
        self._replicas = replicas

    def wait(self, work: Awaitable[T], timeout: float) -> T:
        """See :meth:`Cluster.wait`."""
        results: list[T | Failure] = []

        async def await_work() -> T:
            return await work

        _ = Deferred.fromCoroutine(await_work()).addBoth(results.append)
        [result] = self.run_until(lambda: results, timeout, "there is no result")
        if isinstance(result, Failure):
            result.raiseException()
        return result

    def run_until(self, condition: Callable[[], T], timeout: float, problem: str) -> T:
        """Like :meth:`run`, but raise ``TimeoutError``, with the text ``problem``, if the time is up."""
        if value := self.run(condition, timeout):
            return value
        raise TimeoutError(f"{problem} after {timeout:g} s; the running nodes are {self._nodes.running_groups()}")

    def run(self, condition: Callable[[], T], seconds: float) -> T:
        """Advance the clock call by call until the condition holds or the time is up; return the condition's value."""
        clock = self.clock
        end = self.clock.seconds() + seconds
        with self._failures.watching_log():
            clock.advance(0)
            while not self._failures and not self._replicas.failure:
                value = condition()
                if value:
                    break
                left = end - clock.seconds()
                if not left > 0:  # also for NaN
                    break
                step = min((call.getTime() for call in clock.getDelayedCalls()), default=end) - clock.seconds()
                clock.advance(min(max(step, LEAST_STEP), left))
            if self._failures:  # let a failed node stop now, so that its failure is not raised twice
                clock.advance(0)
                while (
                    any(node.metrics().stopped for node in self._nodes.running.values()) and clock.seconds() < end + 1
                ):
                    clock.advance(LEAST_STEP)
        self._replicas.raise_failure(self._nodes.running.values())
        if self._failures:
            self._replicas.is_enabled = False  # or close would let the other members run into the same exception
            self._failures.take_first().raiseException()
        return value  # type: ignore[possibly-undefined]  # only a failure skips the loop, and that was raised
