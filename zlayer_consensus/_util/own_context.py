"""Calls the application in a :mod:`contextvars` context that no other code can affect."""

from __future__ import annotations

import decimal
from collections.abc import Callable
from contextvars import copy_context
from typing import TypeVar, TypeVarTuple

_T = TypeVar("_T")
_Arguments = TypeVarTuple("_Arguments")


class OwnContext:
    """The context variables as they are when this object is created, including the precision of ``Decimal``.

    A timer of Twisted's asyncio reactor runs in the context of whichever task has last scheduled one. On any reactor, a
    callback runs in the context of the code that fires its Deferred.
    """

    def __init__(self) -> None:
        self._variables = copy_context()
        self._decimal = decimal.getcontext().copy()  # it is mutable, so copies of the variables would share it

    def run(self, function: Callable[[*_Arguments], _T], *arguments: *_Arguments) -> _T:
        """Call a function in a new copy of the context. A coroutine that it starts stays in that copy."""
        context = self._variables.copy()
        context.run(decimal.setcontext, self._decimal.copy())
        return context.run(function, *arguments)
