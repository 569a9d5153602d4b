"""Searches for an order of the operations on one key that explains their results.

The algorithm is that of Wing and Gong with the cache of Lowe ("Testing for linearizability", 2017), as in Porcupine:
take the first operation that can come next, remember the set of taken operations together with the state, and backtrack
at the return of an operation that could not be taken.

The calls and returns form a linked list in arrays of integers, the set of taken operations is a bit mask, and states
are numbered, so that the model is called once for each state and kind of operation. The history is split where no
operation is in progress: each part has small sets, and earlier parts are searched again only for another final state.
"""

from __future__ import annotations

import math
from collections.abc import Hashable, Iterator, Sequence
from typing import Any, NamedTuple

from ._model import Model, Operation


class BudgetExhausted(Exception):
    """The search has exceeded its budget without a result."""


class _Part(NamedTuple):
    """A part of the history as a linked list. A finished search restores all links."""

    operations: list[int]
    after: list[int]
    before: list[int]
    whose: list[int]
    returns: list[int]
    twins: list[int]
    transitions: list[dict[int, int]]
    left: int


class Search:
    """One search.

    :param operations: the operations on one key. Those of unknown outcome need not have taken effect.
    :param initial: the state before all operations.
    :param max_steps: the number of steps after which the search gives up.
    :param max_states: how many pairs of set and state, and results of the model, the search may remember.
    :param bounds: for some operations of unknown outcome, the time by which they must have taken effect.
    :param keep_longest: whether to keep the longest order that was found, which slows the search down.
    """

    def __init__(
        self,
        operations: Sequence[Operation],
        model: Model,
        initial: Any,
        *,
        max_steps: int,
        max_states: int,
        bounds: dict[int, float] | None = None,
        keep_longest: bool = False,
    ) -> None:
        self.operations = operations
        self.max_steps = max_steps
        self.max_states = max_states
        self.steps = 0
        self.cached = 0
        # The last return that the search could not pass: later operations are irrelevant for the failure.
        self.blocked_at = -math.inf
        self.longest: list[int] = []
        self._keep_longest = keep_longest
        self._model = model
        self._returns = [(bounds or {}).get(i, each.return_time) for i, each in enumerate(operations)]
        self._states: list[Any] = [initial]
        self._numbers: dict[Any, int] = {initial: 0}
        self._answers = self._make_transitions()

    def run(self) -> list[int] | None:
        """Return an order that explains all results, as positions in ``operations``; None if there is none.

        It omits operations of unknown outcome that it does not need.

        :raises BudgetExhausted: if the search needs more steps or states.
        """
        parts = [self._prepare(part) for part in self._parts()]
        orders: list[list[int]] = []
        searches: list[Iterator[tuple[int, list[int]]]] = []
        seen: list[set[int]] = [set() for _ in parts]
        state = 0
        while len(searches) < len(parts):
            at = len(searches)
            searches.append(self._part(parts[at], state, seen[at], orders))
            while True:
                found = next(searches[-1], None)
                if found is not None:
                    break
                searches.pop()
                if not searches:
                    return None
                orders.pop()
            state, order = found
            orders.append(order)
        return [i for order in orders for i in order]

    def _prepare(self, part: list[int]) -> _Part:
        after, before, whose, returns = self._link(part)
        left = sum(self._returns[i] < math.inf for i in part)
        return _Part(part, after, before, whose, returns, self._twins(part), [self._answers[i] for i in part], left)

    def _make_transitions(self) -> list[dict[int, int]]:
        """Return a cache for the results of the model for each operation. Equal operations share one."""
        kinds: dict[Hashable, dict[int, int]] = {}
        transitions: list[dict[int, int]] = []
        for each in self.operations:
            result = None if each.unknown else each.result
            kind = (each.function, each.unknown, type(each.argument), each.argument, type(result), result)
            try:
                transitions.append(kinds.setdefault(kind, {}))
            except TypeError:
                # An operation with an unhashable argument or result has a cache of its own.
                transitions.append({})
        return transitions

    def _parts(self) -> Iterator[list[int]]:
        """Yield the parts of the history between moments at which no operation is in progress."""
        part: list[int] = []
        latest = -math.inf
        for i in sorted(range(len(self.operations)), key=lambda i: self.operations[i].call_time):
            if part and latest < self.operations[i].call_time:
                yield part
                part = []
            part.append(i)
            latest = max(latest, self._returns[i])
        if part:
            yield part

    def _twins(self, part: list[int]) -> list[int]:
        """Return for each operation the equal one of unknown outcome that must be taken before it, as a bit, or 0.

        Such operations are interchangeable, so it is enough to take them in the order of their calls.
        """
        before: dict[int, int] = {}
        twins = []
        for position, i in enumerate(part):
            bit = 0
            if self._returns[i] == math.inf:
                kind = id(self._answers[i])
                bit = before.get(kind, 0)
                before[kind] = 1 << position
            twins.append(bit)
        return twins

    def _link(self, part: list[int]) -> tuple[list[int], list[int], list[int], list[int]]:
        """Return the list of calls and returns: next, previous, operation, and the return of each call.

        Node 0 is head and tail. The return of a return is 0, that of an operation that stays open is -1.
        """
        events = []
        for position, i in enumerate(part):
            events.append((self.operations[i].call_time, 0, position))
            if self._returns[i] < math.inf:
                events.append((self._returns[i], 1, position))
        events.sort()
        count = len(events) + 1
        after = [*range(1, count), 0]
        before = [count - 1, *range(count - 1)]
        whose = [-1, *(position for _, _, position in events)]
        returns = [0] * count
        calls: dict[int, int] = {}
        for node, (_, is_return, position) in enumerate(events, 1):
            if is_return:
                returns[calls[position]] = node
            else:
                calls[position] = node
                returns[node] = -1
        return after, before, whose, returns

    def _part(
        self, prepared: _Part, state: int, seen: set[int], earlier: list[list[int]]
    ) -> Iterator[tuple[int, list[int]]]:
        """Yield each final state of a part, with an order that leads to it.

        ``seen`` is kept for further searches of this part, which begin with other states.
        This is one long function with local variables, since the loop runs a million times a second.
        """
        part, after, before, whose, returns, twins, transitions, left = prepared
        stack: list[tuple[int, int]] = []
        taken = 0
        steps = self.steps
        max_steps = self.max_steps
        node = after[0]
        while True:
            back = returns[node]
            if back and left:
                steps += 1
                if steps > max_steps:
                    self.steps = steps
                    raise BudgetExhausted
                position = whose[node]
                # Skip the operation while its twin is not taken.
                if twins[position] & ~taken:
                    node = after[node]
                    continue
                following = transitions[position].get(state)
                if following is None:
                    following = self._ask(part[position], state)
                if following >= 0:
                    with_it = taken | 1 << position
                    # A single integer: millions of tuples or small sets would keep the garbage collector busy.
                    both = with_it << 32 | following
                    if both not in seen:
                        seen.add(both)
                        self.cached += 1
                        if self.cached > self.max_states:
                            self.steps = steps
                            raise BudgetExhausted
                        stack.append((node, state))
                        state = following
                        taken = with_it
                        after[before[node]] = after[node]
                        before[after[node]] = before[node]
                        if back > 0:
                            after[before[back]] = after[back]
                            before[after[back]] = before[back]
                            left -= 1
                        node = after[0]
                        continue
                node = after[node]
                continue
            order = [part[whose[each]] for each, _ in stack] if not left or self._keep_longest else []
            if not left:
                self.steps = steps
                yield state, order
                steps = self.steps
            else:
                self._blocked(part[whose[node]], earlier, order)
            if not stack:
                self.steps = steps
                return
            node, state = stack.pop()
            taken ^= 1 << whose[node]
            back = returns[node]
            if back > 0:
                after[before[back]] = before[after[back]] = back
                left += 1
            after[before[node]] = before[after[node]] = node
            node = after[node]

    def _ask(self, i: int, state: int) -> int:
        following = self._model.step(self._states[state], self.operations[i])
        number = -1
        if following is not None:
            number = self._numbers.setdefault(following, len(self._states))
            if number == len(self._states):
                self._states.append(following)
        self._answers[i][state] = number
        self.cached += 1
        return number

    def _blocked(self, i: int, earlier: list[list[int]], order: list[int]) -> None:
        if self._returns[i] > self.blocked_at:
            self.blocked_at = self._returns[i]
        if self._keep_longest:
            length = sum(map(len, earlier)) + len(order)
            if length > len(self.longest):
                self.longest = [each for part in earlier for each in part] + order
