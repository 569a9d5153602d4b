"""Decides which operations on one key can be dropped without causing a false violation or hiding a true one.

Let L be a linearization of a history H, and K a set of its operations. Delete all other operations from L. The rest
still respects real time. It respects the model if every operation of K finds the same state as in L, and this is so if
every operation that is not blind finds the *same last change* before it.

K is called *closed* if, for each of its operations that is not blind, it includes all changes of H that can be the last
one before this operation in any linearization. These are the changes that were called before its return, are compatible
with its result (:meth:`Model.may_follow`), and are not certainly overwritten: no completed change lies wholly between
the two. The states are then the same by induction along L: the last change before an operation of K is in K, and leaves
the same state, since it found the same state itself or is blind. Before the first change, both have the initial state.

This has two uses. If H is linearizable, so is every closed part; a closed part that is *not* linearizable therefore
proves that H is not. And if only operations of unknown outcome are dropped, which need not have happened, the rest is
linearizable if and only if H is.
"""

from __future__ import annotations

import bisect
import math
from collections.abc import Sequence

from ._model import Model, Operation

# With more operations, comparing all pairs would take longer than the search that it speeds up.
_MAX_SETTLED = 4000


class Closure:
    """The relation "can be the last change before" among the operations of one key."""

    def __init__(self, operations: Sequence[Operation], model: Model) -> None:
        self._operations = operations
        self._model = model
        self._changes = [i for i, each in enumerate(operations) if not model.observes(each)]
        self._needs: dict[int, frozenset[int]] = {}
        # The returns of all completed changes, sorted, and for each the latest call among those so far.
        done = sorted((operations[i].return_time, operations[i].call_time) for i in self._changes)
        self._returns = [time for time, _ in done if time < math.inf]
        self._latest_calls: list[float] = []
        latest = -math.inf
        for _, call in done[: len(self._returns)]:
            latest = max(latest, call)
            self._latest_calls.append(latest)

    def needs(self, i: int) -> frozenset[int]:
        """Return the changes that can be the last before an operation; none if it is blind."""
        found = self._needs.get(i)
        if found is None:
            found = self._needs[i] = self._find(i)
        return found

    def _find(self, i: int) -> frozenset[int]:
        operation = self._operations[i]
        if self._model.blind(operation):
            return frozenset()
        earlier = bisect.bisect_left(self._returns, operation.call_time)
        # Changes that returned before this call are certainly overwritten.
        overwritten = self._latest_calls[earlier - 1] if earlier else -math.inf
        return frozenset(
            j
            for j in self._changes
            if j != i
            and self._operations[j].call_time <= operation.return_time
            and self._operations[j].return_time >= overwritten
            and self._model.may_follow(operation, self._operations[j])
        )

    def largest(self, among: Sequence[int]) -> list[int]:
        """Return the largest closed part of a set of operations."""
        kept = set(among)
        while True:
            torn = [i for i in kept if not self.needs(i) <= kept]
            if not torn:
                return sorted(kept)
            kept.difference_update(torn)


def settle_unknown(
    operations: list[Operation], model: Model, initial: object
) -> tuple[list[Operation], dict[int, float]]:
    """Drop operations of unknown outcome that no client can have observed, and find time bounds for some others.

    If only one change can have been the last before a completed operation, and the operation does not fit the initial
    state, this change took effect before the operation returned.

    :return: the remaining operations, and the bounds by their positions.
    """
    while True:
        unknown = {i for i, each in enumerate(operations) if each.unknown}
        if not unknown or len(operations) > _MAX_SETTLED:
            return operations, {}
        closure = Closure(operations, model)
        needs = [closure.needs(i) for i in range(len(operations))]
        seen = frozenset().union(*needs)
        if unknown <= seen:
            break
        # No operation needs any of these, so the remaining ones are closed.
        operations = [each for i, each in enumerate(operations) if i not in unknown or i in seen]
    bounds: dict[int, float] = {}
    for i, each in enumerate(operations):
        if each.unknown or len(needs[i]) != 1 or model.step(initial, each) is not None:
            continue
        [only] = needs[i]
        if only in unknown and each.return_time < bounds.get(only, math.inf):
            bounds[only] = each.return_time
    return operations, bounds
