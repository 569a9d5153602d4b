"""The model of a register: a value that can be read, written, and compared and swapped."""

from __future__ import annotations

from collections.abc import Hashable
from typing import Any

from ._model import Model, Operation


class CasRegister(Model):
    """A register with ``read``, ``write`` and ``cas``.

    ``read`` returns the value, or None if there is none. ``write`` takes the new value. ``cas`` takes ``(old, new)``,
    and returns True, or False if the value was not ``old``. States are tuples with one value.

    :param initial: the value before the first write.
    """

    def __init__(self, initial: Hashable = None) -> None:
        self.initial = (initial,)

    def step(self, state: Any, operation: Operation) -> Hashable | None:
        """See :meth:`Model.step`."""
        function = operation.function
        argument = operation.argument
        if function == "read":
            return state if operation.unknown or state[0] == operation.result else None
        if function == "write":
            return (argument,)
        if function == "cas":
            old, new = argument
            if operation.unknown or operation.result:
                return (new,) if state[0] == old else None
            return state if state[0] != old else None
        raise ValueError(f"a register has no function {function!r}")

    def observes(self, operation: Operation) -> bool:
        """True for reads, and for a ``cas`` that was refused."""
        function = operation.function
        return function == "read" or (function == "cas" and not operation.unknown and not operation.result)

    def blind(self, operation: Operation) -> bool:
        """True for writes."""
        return operation.function == "write"

    def may_follow(self, operation: Operation, change: Operation) -> bool:
        """Compare with the value that the change has written."""
        value = change.argument if change.function == "write" else change.argument[1]
        return operation.function == "write" or self.step((value,), operation) is not None

    def leaves(self, operation: Operation) -> Hashable | None:
        """The new value, which all operations show, apart from a ``cas`` that was refused."""
        if operation.function == "read":
            return (operation.result,)
        if operation.function == "write":
            return (operation.argument,)
        return (operation.argument[1],) if operation.result else None

    def describe(self, operation: Operation) -> str:
        """See :meth:`Model.describe`."""
        function = operation.function
        argument = operation.argument
        if function == "read":
            return f"read → {operation.result!r}"
        if function == "write":
            return f"write {argument!r}" + (" → unknown" if operation.unknown else "")
        if operation.unknown:
            end = "unknown"
        elif operation.result:
            end = "done"
        else:
            end = "refused"
        return f"cas {argument[0]!r} to {argument[1]!r} → {end}"

    def describe_state(self, state: Any) -> str:
        """See :meth:`Model.describe_state`."""
        return repr(state[0])
