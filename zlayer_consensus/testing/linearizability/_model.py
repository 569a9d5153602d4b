"""Operations, and the interface of a model, which defines how a key behaves under sequential operations."""

from __future__ import annotations

import math
from collections.abc import Hashable, Sequence
from typing import Any

import attrs


@attrs.define(eq=False)
class Operation:
    """One operation of one client. It took effect between its call and its return, if at all.

    These intervals are closed: one operation precedes another only if its return is *earlier* than the other's call.
    All times come from one clock, in any unit.

    :param process: the caller. A process has one operation at a time.
    :param call_time: not later than the request was sent.
    :param return_time: not earlier than the reply arrived; ``math.inf`` if the outcome is unknown. Such an operation
        may take effect at any time after its call, or never.
    :param function: the name of the function in the model.
    :param key: the key that it works on. Operations on different keys are independent.
    :param argument: the argument; immutable and hashable.
    :param result: the result; immutable and hashable. It is ignored if the outcome is unknown.
    :param index: a hint for the search: the index of the log entry of a write, or the applied index of the state that
        a read saw; None if unknown. A wrong index costs time, but never changes the verdict.
    """

    process: Hashable
    call_time: float
    return_time: float
    function: str
    key: Hashable
    argument: Any = None
    result: Any = None
    index: int | None = None

    @property
    def unknown(self) -> bool:
        """Whether the outcome is unknown."""
        return self.return_time == math.inf

    def opened(self) -> Operation:
        """Return the same operation with an unknown outcome."""
        return Operation(
            self.process, self.call_time, math.inf, self.function, self.key, self.argument, None, self.index
        )


@attrs.frozen
class Conflict:
    """Operations on one or several keys that contradict each other in any order.

    :param reason: the contradiction, in a sentence.
    """

    operations: tuple[Operation, ...]
    reason: str


class Model:
    """Describes how one key behaves when operations come one after the other.

    Your own model has to define :attr:`initial` and :meth:`step`, and to list its read-only operations in
    :attr:`reads`. States, arguments and results must be immutable and hashable. This is a model of a counter:

    .. code-block:: python

       from zlayer_consensus.testing.linearizability import Model, Operation

       class Counter(Model):
           initial = 0

           def step(self, state: int, operation: Operation) -> int | None:
               if operation.function == "add":
                   return state + operation.argument
               return state if operation.result == state else None

    The other methods let the checker skip irrelevant operations: unknown writes that nobody saw, and operations that do
    not belong to a counterexample. The defaults of these methods are always correct, and skip nothing.
    """

    reads: frozenset[str] = frozenset({"read", "get"})
    """The functions that never change the state."""

    initial: Any
    """The state before the first operation; hashable, and not None."""

    def step(self, state: Any, operation: Operation) -> Hashable | None:
        """Return the state after an operation, or None if the operation cannot have its result in this state.

        The result must depend on the arguments alone. States are immutable and hashable. If the outcome is unknown
        (``operation.unknown``), return the state with the effect of the operation, or None if it has no effect: the
        checker then treats it as if it had not happened.
        """
        raise NotImplementedError

    def observes(self, operation: Operation) -> bool:
        """Return whether an operation with this result changes no state."""
        return operation.function in self.reads

    def blind(self, operation: Operation) -> bool:
        """Return whether neither the result nor the new state depends on the state before."""
        return False

    def may_follow(self, operation: Operation, change: Operation) -> bool:
        """Return whether an operation can have its result if ``change`` was the last change before it.

        Operations in between may only have observed. An unknown ``change`` is assumed to have had its effect.
        """
        return True

    def leaves(self, operation: Operation) -> Hashable | None:
        """Return the state after a completed operation if it follows from its result, else None.

        The state may be less precise than the true one, for instance if the result does not show some number. It must
        never contradict the true one.
        """
        return None

    def conflict(self, operations: Sequence[Operation]) -> Conflict | None:
        """Check rules that hold across keys, and return the first contradiction, or None.

        :meta private:
        """
        return None

    def describe(self, operation: Operation) -> str:
        """Return a short description of an operation, without process and key."""
        call = f"{operation.function} {operation.argument!r}" if operation.argument is not None else operation.function
        return f"{call} → unknown" if operation.unknown else f"{call} → {operation.result!r}"

    def describe_state(self, state: Any) -> str:
        """Return a short description of a state."""
        return repr(state)
