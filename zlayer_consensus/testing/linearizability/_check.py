"""Checks whether a history is linearizable."""

from __future__ import annotations

import enum
import itertools
import math
from collections.abc import Hashable, Iterable, Sequence
from typing import Any

import attrs

from ._closure import settle_unknown
from ._counterexample import Counterexample
from ._history import History, HistoryError
from ._minimize import minimize as _minimize
from ._model import Model, Operation
from ._search import BudgetExhausted, Search

_MINIMIZING_STEPS = 2_000_000
# All keys are searched with few steps first, since a violation is usually easy to find.
_FIRST_STEPS = 100_000


class Outcome(enum.Enum):
    """The possible results of a check. Their values are used in messages."""

    LINEARIZABLE = "linearizable"
    NOT_LINEARIZABLE = "not linearizable"
    UNKNOWN = "unknown"


@attrs.frozen
class Verdict:
    """The result of a check.

    :param outcome: :attr:`Outcome.UNKNOWN` if the budget was exhausted for some key, and no violation was found. Do not
        treat that as a pass.
    :param operations: the number of operations.
    :param keys: the number of keys.
    :param orders: the proof for each key that is linearizable: an order that explains all results.
    :param witnessed: the keys whose order follows from the log indexes.
    :param misled: the keys whose order does not follow from the log indexes, though every completed operation has one:
        either an unknown operation took effect late, or some indexes are wrong.
    :param unknown: the keys for which the budget was exhausted.
    :param steps: the number of steps of the searches.
    :param counterexample: the explanation if the history is not linearizable.
    """

    outcome: Outcome
    operations: int
    keys: int
    orders: dict[Hashable, list[Operation]]
    witnessed: tuple[Hashable, ...]
    misled: tuple[Hashable, ...]
    unknown: tuple[Hashable, ...]
    steps: int
    counterexample: Counterexample | None = None

    @property
    def linearizable(self) -> bool:
        """Whether the history was proved to be linearizable."""
        return self.outcome is Outcome.LINEARIZABLE

    def text(self) -> str:
        """Return the verdict as text, with the counterexample if there is one."""
        if self.counterexample is not None:
            return self.counterexample.text()
        if self.outcome is Outcome.UNKNOWN:
            names = ", ".join(f"key {key!r}" for key in self.unknown if key is not None)
            return f"unknown: the budget was exhausted after {self.steps} steps" + (f" ({names})" if names else "")
        return f"linearizable: {self.operations} operations on {self.keys} keys"


def check(
    history: History | Iterable[Operation],
    model: Model,
    *,
    budget: int = 5_000_000,
    max_states: int = 2_000_000,
    minimize: bool = True,
) -> Verdict:
    """Check whether a history is linearizable.

    .. code-block:: python

       from zlayer_consensus.testing.linearizability import CasRegister, History, check

       history = History()

       # Before the request is sent ...
       handle = history.invoke("client 1", "write", "x", 1, 0.0)
       # ... and after the reply came.
       history.ok(handle, None, 2.0)

       handle = history.invoke("client 2", "read", "x", None, 3.0)
       history.ok(handle, 1, 4.0)

       verdict = check(history, CasRegister())
       assert verdict.linearizable, verdict.text()

    :class:`History` says which clock to use, and when an operation counts as ``ok``, ``fail`` or ``unknown``. For a
    meaningful verdict, also follow these rules:

    - Give every write a different value. Equal values hide errors, and make the check slower.
    - Start with no data in the system, or make its data the initial state of the :class:`Model`, here ``CasRegister``.
    - Use a few hundred operations for each key, here ``"x"``. Only a few of them should run at the same time, or have
      an unknown outcome.
    - Check that enough operations have succeeded, because even an empty history is linearizable.

    The checker examines each key by itself, and does not support operations on several keys. Check such a workload as
    if it used a single key, whose value holds all the real keys and their values.

    If the operations have log indexes, the checker first tries the order of the indexes. If this order does not explain
    the results, the checker searches all orders, which can take exponential time. If the search reaches ``budget`` or
    ``max_states``, the outcome is :attr:`Outcome.UNKNOWN`, which is neither a pass nor a violation. Treat this outcome
    as a failed test, and raise the limits or use fewer operations for each key.

    :param budget: the maximum number of search steps for each key. A million steps take about a second.
    :param max_states: intermediate results to keep for each key. A million need about 150 MB of memory.
    :param minimize: whether to make the counterexample small, which takes up to 2 million further steps.
    :raises ValueError: if an operation returned before it was called, or the model does not know a function.
    """
    operations = history.operations() if isinstance(history, History) else list(history)
    keys: dict[Hashable, list[Operation]] = {}
    for each in operations:
        if not each.call_time <= each.return_time:
            raise HistoryError(f"process {each.process!r} has an operation that returned before it was called")
        if not (each.unknown and each.function in model.reads):
            keys.setdefault(each.key, []).append(each)
    work = _Work(model, budget, max_states, minimize)
    conflict = model.conflict(list(itertools.chain.from_iterable(keys.values())))
    if conflict is not None:
        work.counterexample = Counterexample(
            model=model,
            key=conflict.operations[0].key,
            operations=conflict.operations,
            total=len(operations),
            stuck=conflict.operations,
            reason=conflict.reason,
        )
    else:
        work.check_keys(keys)
    return work.verdict(len(operations), len(keys))


class _Work:
    def __init__(self, model: Model, budget: int, max_states: int, minimize: bool) -> None:
        self._model = model
        self._budget = budget
        self._max_states = max_states
        self._minimize = minimize
        self._orders: dict[Hashable, list[Operation]] = {}
        self._witnessed: list[Hashable] = []
        self._misled: list[Hashable] = []
        self._unknown: list[Hashable] = []
        self._steps = 0
        self.counterexample: Counterexample | None = None

    def verdict(self, operations: int, keys: int) -> Verdict:
        outcome = Outcome.UNKNOWN if self._unknown else Outcome.LINEARIZABLE
        if self.counterexample is not None:
            outcome = Outcome.NOT_LINEARIZABLE
        return Verdict(
            outcome,
            operations,
            keys,
            self._orders,
            tuple(self._witnessed),
            tuple(self._misled),
            tuple(self._unknown),
            self._steps,
            self.counterexample,
        )

    def check_keys(self, keys: dict[Hashable, list[Operation]]) -> None:
        left: list[Hashable] = []
        for key, operations in keys.items():
            order = _follow_witness(operations, self._model, self._model.initial)
            if order is None:
                left.append(key)
            else:
                self._orders[key] = order
                self._witnessed.append(key)
        first = [_FIRST_STEPS] if len(left) > 1 and self._budget > _FIRST_STEPS else []
        for max_steps in (*first, self._budget):
            hard = []
            for key in left:
                if not self._search(key, keys[key], max_steps):
                    hard.append(key)
                if self.counterexample is not None:
                    return
            left = hard
        self._unknown = left

    def _search(self, key: Hashable, operations: list[Operation], max_steps: int) -> bool:
        """Search all orders of the operations on one key; return whether the budget was sufficient."""
        initial = self._model.initial
        settled, bounds = settle_unknown(operations, self._model, initial)
        search = Search(settled, self._model, initial, max_steps=max_steps, max_states=self._max_states, bounds=bounds)
        try:
            found = search.run()
        except BudgetExhausted:
            return False
        finally:
            self._steps += search.steps
        if found is None:
            self.counterexample = self._explain(key, operations, search.blocked_at)
        else:
            self._orders[key] = [settled[i] for i in found]
            if all(each.index is not None or each.unknown for each in operations):
                self._misled.append(key)
        return True

    def _explain(self, key: Hashable, operations: list[Operation], blocked_at: float) -> Counterexample:
        model = self._model
        if not self._minimize:
            return Counterexample(
                model=model, key=key, operations=tuple(operations), total=len(operations), state=model.initial
            )
        steps = _MINIMIZING_STEPS
        minimal = _minimize(operations, model, blocked_at, max_steps=steps, max_states=self._max_states)
        placed = set(map(id, minimal.longest))
        state: Any = minimal.state
        return Counterexample(
            model=model,
            key=key,
            operations=minimal.operations,
            total=len(operations),
            start=minimal.start,
            state=state,
            order=minimal.longest,
            stuck=tuple(each for each in minimal.operations if not each.unknown and id(each) not in placed),
        )


def _follow_witness(operations: Sequence[Operation], model: Model, initial: Any) -> list[Operation] | None:
    """Sort the operations on one key in the order of the log, and check that this is a linearization.

    Changes are sorted by their index, and observations come after the change at the index that they saw. An operation
    of unknown outcome is inserted where the next one cannot be explained without it. The indexes need not be right: the
    returned order respects real time and the model, and so proves that the operations are linearizable.

    :return: the linearization; None if an operation has no index, or if the order is no linearization. This proves
        nothing: the indexes may be wrong, or an unknown operation was inserted too late.
    """
    placed: list[tuple[int, bool, float, Operation]] = []
    loose: list[Operation] = []
    for each in operations:
        if each.index is not None:
            placed.append((each.index, model.observes(each), each.call_time, each))
        elif each.unknown:
            loose.append(each)
        else:
            return None
    placed.sort(key=lambda entry: entry[:3])
    order: list[Operation] = []
    state = initial
    latest_call = -math.inf
    for _, _, _, each in placed:
        following = model.step(state, each)
        if following is None:
            if each.unknown:
                continue
            helper = _helper(loose, model, state, each)
            if helper is None:
                return None
            loose.remove(helper)
            order.append(helper)
            latest_call = max(latest_call, helper.call_time)
            following = model.step(model.step(state, helper), each)
        if each.return_time < latest_call:
            return None
        latest_call = max(latest_call, each.call_time)
        order.append(each)
        state = following
    return order


def _helper(loose: Sequence[Operation], model: Model, state: Any, operation: Operation) -> Operation | None:
    """Find an unknown operation that explains the result of another one if it comes just before."""
    for each in loose:
        if each.call_time <= operation.return_time:
            between = model.step(state, each)
            if between is not None and model.step(between, operation) is not None:
                return each
    return None
