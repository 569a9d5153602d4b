"""Reduces a counterexample to a few operations that still prove the violation.

Each step makes the history smaller in a way that would keep a linearizable history linearizable. It is kept only if a
search shows that the smaller history is *not* linearizable, which proves the same for the whole one. The steps:

1. One key. Operations on different keys are independent, so a history is linearizable if and only if it is for each
   key (Herlihy and Wing, 1990).
2. A prefix, up to the return that the search could not pass. Later operations are dropped. Operations that are in
   progress at this time get an unknown outcome, since a dropped operation may explain their results. Any prefix of a
   linearizable history is linearizable.
3. A later start. The result of some completed operation shows the state after it. The rest of any linearization after
   this operation is a linearization that begins in this state. Operations that returned before its call are dropped.
   Those that overlap with it may come before or after it, and get an unknown outcome.
4. Delta debugging (Zeller's ddmin) over the rest, restricted to closed sets: see :mod:`._closure`. A write that a
   remaining read may have seen is never dropped.

Replacing an outcome by an unknown one is always allowed: the operation may still take effect at the same point, and
reads of unknown outcome are ignored.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Sequence
from typing import Any

import attrs

from ._closure import Closure, settle_unknown
from ._model import Model, Operation
from ._search import BudgetExhausted, Search

_MAX_STARTS = 256


@attrs.frozen
class Minimal:
    """Operations that are not linearizable from a state.

    :param start: the operation whose result shows the state; None if it is the initial state.
    :param longest: the longest order of some of the operations that explains their results.
    """

    operations: tuple[Operation, ...]
    start: Operation | None
    state: Any
    longest: tuple[Operation, ...]


def minimize(
    operations: Sequence[Operation], model: Model, blocked_at: float, *, max_steps: int, max_states: int
) -> Minimal:
    """Reduce operations on one key that are not linearizable to a small part that is not linearizable either.

    :param blocked_at: the last return that the search could not pass.
    :param max_steps: the number of steps for all searches together. Then the reduction stops.
    """
    work = _Minimizer(model, max_steps, max_states)
    rest: list[Operation] = list(operations)
    start = None
    state = model.initial
    beginning = _until(rest, blocked_at, model)
    if work.fails(beginning, state):
        rest = beginning
    later = work.later_start(rest)
    if later is not None:
        start, rest = later
        state = model.leaves(start)
    rest = work.reduce(rest, state)
    return Minimal(tuple(rest), start, state, tuple(work.longest(rest, state)))


def _until(operations: Iterable[Operation], time: float, model: Model) -> list[Operation]:
    kept = []
    for each in operations:
        if each.return_time <= time or each.unknown:
            kept += [each] * (each.call_time <= time)
        elif each.call_time <= time and not model.observes(each):
            kept.append(each.opened())
    return kept


def _after(operations: Iterable[Operation], start: Operation, model: Model) -> list[Operation]:
    kept = []
    for each in operations:
        if each is start or each.return_time < start.call_time:
            continue
        if each.unknown or each.call_time > start.return_time:
            kept.append(each)
        elif not model.observes(each):
            kept.append(each.opened())
    return kept


class _Minimizer:
    def __init__(self, model: Model, max_steps: int, max_states: int) -> None:
        self._model = model
        self._steps = max_steps
        self._max_states = max_states

    def _search(self, operations: Sequence[Operation], state: Any, keep_longest: bool = False) -> Search:
        settled, bounds = settle_unknown(list(operations), self._model, state)
        return Search(
            settled,
            self._model,
            state,
            max_steps=max(self._steps, 0),
            max_states=self._max_states,
            bounds=bounds,
            keep_longest=keep_longest,
        )

    def fails(self, operations: Sequence[Operation], state: Any) -> bool:
        """Return whether a search, within the remaining budget, proves the operations not linearizable."""
        search = self._search(operations, state)
        try:
            return search.run() is None
        except BudgetExhausted:
            return False
        finally:
            self._steps -= search.steps + len(operations)

    def later_start(self, operations: Sequence[Operation]) -> tuple[Operation, list[Operation]] | None:
        """Find the latest operation to start after, and the remaining operations."""
        starts = [each for each in operations if not each.unknown]
        starts.sort(key=lambda each: each.return_time, reverse=True)
        for start in starts[:_MAX_STARTS]:
            state = self._model.leaves(start)
            if state is not None and self._steps > 0:
                rest = _after(operations, start, self._model)
                if self.fails(rest, state):
                    return start, rest
        return None

    def reduce(self, operations: list[Operation], state: Any) -> list[Operation]:
        """Drop as many operations as possible, in smaller and smaller chunks."""
        closure = Closure(operations, self._model)
        kept = list(range(len(operations)))
        size = len(kept) // 2
        while size:
            smaller = False
            at = 0
            while at < len(kept) and self._steps > 0:
                fewer = closure.largest(kept[:at] + kept[at + size :])
                if fewer and self.fails([operations[i] for i in fewer], state):
                    kept = fewer
                    smaller = True
                else:
                    at += size
            if not smaller or size > 1:
                size //= 2
        return [operations[i] for i in kept]

    def longest(self, operations: Sequence[Operation], state: Any) -> list[Operation]:
        """Return the longest order that explains results."""
        self._steps = max(self._steps, 100_000)
        search = self._search(operations, state, keep_longest=True)
        with contextlib.suppress(BudgetExhausted):
            search.run()
        return [search.operations[i] for i in search.longest]
