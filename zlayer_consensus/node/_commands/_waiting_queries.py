"""Queries whose callers wait for a true result."""

from __future__ import annotations

from collections.abc import Callable, Hashable
from contextlib import suppress
from typing import Any, Final, NamedTuple

from twisted.internet.defer import CancelledError, Deferred
from twisted.python.failure import Failure

from ..._util.admission import RefusalLog
from ...errors import DeadlineExceeded, NodeStopped, NotLeader, Overloaded
from .._context import NodeContext, Part
from .._lifecycle import end_all
from .._state._applied import AppliedState
from ._reads import Reads

_SLICE_SECONDS: Final = 0.002
_REST_FACTOR: Final = 9
"""After a slice of evaluations, there are none for so many times as long."""
_LONGEST_REST: Final = 1.0
"""Seconds. The duration of a query includes its wait for a thread, so an unlimited pause could last minutes."""
_MAX_REMEMBERED: Final = 10_000
_AGAIN_SECONDS: Final = 0.25


class _Group(NamedTuple):
    """The callers that wait for equal queries."""

    evaluate: Callable[[], Deferred[bytes | None]]
    waiters: dict[Deferred[bytes], None]


class WaitingQueries(Part):
    """Evaluates each waiting query once after the state has changed: one at a time, with pauses for other work."""

    def __init__(self, node: NodeContext, state: AppliedState, reads: Reads) -> None:
        super().__init__(node)
        self._state = state
        self._reads = reads
        self._groups: dict[Hashable, _Group] = {}
        self._false: set[Hashable] = set()
        """The keys of queries that are false in the state after the entry ``_false_at``."""
        self._false_at = 0
        self._is_due = False
        self._is_running = False
        self._evaluating: tuple[Hashable, Deferred[bytes | None]] | None = None
        self._timeouts = RefusalLog(self._log, self._clock.seconds)
        self.count = 0
        """The number of callers that wait."""

    async def catch_up(self) -> None:
        """Wait, without a time limit, until this node has applied all writes that were acknowledged before the call."""
        while True:
            with suppress(NotLeader, DeadlineExceeded, Overloaded):
                await self._reads.submit(None, None, forward=True)
                return
            await self._lifecycle.sleep(_AGAIN_SECONDS)

    def wait(self, key: Hashable, evaluate: Callable[[], Deferred[bytes | None]]) -> Deferred[bytes]:
        """Wait for a true result, or an error, in the present state or a later one.

        :param key: is equal for equal queries.
        :param evaluate: fires with the encoded result, or with None if that is false.
        """
        group = self._groups.setdefault(key, _Group(evaluate, {}))
        waiter: Deferred[bytes] = Deferred(lambda each: self._remove(key, each))
        group.waiters[waiter] = None
        self.count += 1
        self._is_due |= key not in self._false
        self.check()
        return waiter

    def _remove(self, key: Hashable, waiter: Deferred[bytes]) -> None:
        waiters = self._groups[key].waiters
        del waiters[waiter]
        self.count -= 1
        if not waiters:
            del self._groups[key]
            if self._evaluating is not None and self._evaluating[0] == key:
                self._evaluating[1].cancel()

    def check(self) -> None:
        """Evaluate soon what has become due. Call this when the state may have changed, or become readable."""
        if self._false_at != self._state.changed_at:
            self._false_at, self._false, self._is_due = self._state.changed_at, set(), True
        if self._groups and self._is_due and not self._is_running and self._lifecycle.running:
            self._is_running = True
            _ = self._lifecycle.background(self._run, "evaluating waiting queries")

    async def _run(self) -> None:
        seconds, worked = self._clock.seconds, 0.0
        await self._lifecycle.sleep(0)  # the applier may be running
        while self._is_due and self._state.readable:
            self._is_due = False
            for key in [each for each in self._groups if each not in self._false]:
                if not self._state.readable:
                    self._is_due = True
                elif key in self._groups:
                    started = seconds()
                    waiters, outcome = await self._evaluate(key)
                    worked += seconds() - started
                    await self._deliver(key, waiters, outcome)
                if worked > _SLICE_SECONDS:
                    await self._lifecycle.sleep(min(_REST_FACTOR * worked, _LONGEST_REST))
                    worked = 0.0
            await self._lifecycle.sleep(_REST_FACTOR * worked)
            worked = 0.0
        self._is_running = False

    async def _evaluate(self, key: Hashable) -> tuple[list[Deferred[bytes]], bytes | Failure | None]:
        """Return the outcome, and whom it is for. Who comes during an evaluation in a thread may need a later state."""
        group, changed_at = self._groups[key], self._state.changed_at
        waiters = list(group.waiters)
        try:
            self._evaluating = key, group.evaluate()
            result = await self._evaluating[1]
        except NodeStopped:
            raise
        except CancelledError:  # its callers have left
            self._lifecycle.check_running()
            return [], None
        except (DeadlineExceeded, Overloaded) as error:  # the callers have a limit of their own, or none
            text = "node {node} has not evaluated a waiting query, and tries again: {reason}"
            self._timeouts.log(text, node=self._me.node_id, reason=str(error))
            self._is_due = True
            await self._lifecycle.sleep(_AGAIN_SECONDS)
            return [], None
        except Exception:  # the callers' own query, and so their own exception
            return waiters, Failure()
        finally:
            self._evaluating = None
        if result is not None:
            return waiters, result
        if changed_at == self._false_at and len(self._false) < _MAX_REMEMBERED + len(self._groups):
            self._false.add(key)
        return [], None

    async def _deliver(self, key: Hashable, waiters: list[Deferred[bytes]], outcome: Any) -> None:
        end = self._clock.seconds() + _SLICE_SECONDS
        for waiter in waiters:
            if not waiter.called:
                self._remove(key, waiter)
                waiter.callback(outcome)
            if self._clock.seconds() > end:
                await self._lifecycle.sleep(0)
                end = self._clock.seconds() + _SLICE_SECONDS

    def stop(self) -> None:
        """Fail every wait with ``NodeStopped``."""
        groups, self._groups, self.count = self._groups, {}, 0
        waiters = [waiter for group in groups.values() for waiter in group.waiters]
        end_all(waiters, Failure(NodeStopped(self._lifecycle.cause)))
