"""Checks the functions that an application passes."""

from __future__ import annotations

import inspect
from typing import Any


def check_function(name: str, function: Any, *parameters: str) -> None:
    """Refuse a function that would fail only when it is first called, or whose body would never run.

    :raises TypeError: if it does not take these parameters, or is a coroutine function or a generator function.
    """
    wanted = f"{name} must be a function of ({', '.join(parameters)})"
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise TypeError(f"{wanted}, and not a coroutine function or a generator function")
    try:
        inspect.signature(function).bind(*parameters)
    except TypeError:
        raise TypeError(f"{wanted}, not {function!r}") from None
    except ValueError:  # a built-in function may have no signature
        pass
