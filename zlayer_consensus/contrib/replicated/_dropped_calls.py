"""Finds ``Seats._release(seat)`` where ``self._release(seat)`` was meant. It makes a call, and silently drops it."""

from __future__ import annotations

import ast
import inspect
from collections.abc import Container

from ._methods import CommandMethod, Method, QueryMethod
from ._sources import syntax_of


def check_no_call_is_dropped(cls: type, methods: Container[str]) -> None:
    """Check the functions of a class and of its bases, as far as their source is available.

    :raises TypeError: if a statement does nothing but make a call of one of these methods.
    """
    classes = {base.__name__: base for base in reversed(cls.__mro__)}
    for base in cls.__mro__:
        for name, member in vars(base).items():
            for statement in syntax_of(member.function if isinstance(member, Method) else member, methods):
                match statement:
                    case ast.Expr(ast.Call(ast.Attribute(ast.Name(owner), method))) if isinstance(
                        inspect.getattr_static(classes.get(owner), method, None), CommandMethod | QueryMethod
                    ):
                        raise TypeError(
                            f"in {base.__name__}.{name}, {owner}.{method}(...) only makes a call, which is never sent: "
                            f"write self.{method}(...) to run it, set a timer for it, or return it from a task"
                        )
