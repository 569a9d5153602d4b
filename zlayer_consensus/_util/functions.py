"""Checks the functions that an application passes, and names those that stand for others."""

from __future__ import annotations

import inspect
import sys
from collections.abc import Callable
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final

_NOT_STARTED: Final = {CoroutineType: "a coroutine", GeneratorType: "a generator", AsyncGeneratorType: "a generator"}


def signature_of(function: Callable[..., object]) -> inspect.Signature:
    """Return the signature of an application's function or class, whose annotations may name what is not defined."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, annotation_format=Format.FORWARDREF)
    return inspect.signature(function)


def check_function(name: str, function: Any, *parameters: str) -> None:
    """Refuse a function that would fail only when it is first called, or whose body would never run.

    :raises TypeError: if it does not take these parameters, or is a coroutine function or a generator function.
    """
    wanted = f"{name} must be a function of ({', '.join(parameters)})"
    if inspect.iscoroutinefunction(function) or inspect.isgeneratorfunction(function):
        raise TypeError(f"{wanted}, and not a coroutine function or a generator function")
    try:
        signature_of(function).bind(*parameters)
    except TypeError:
        raise TypeError(f"{wanted}, not {function!r}") from None
    except ValueError:  # a built-in function may have no signature
        pass


def check_has_run(name: str, result: object) -> None:
    """Refuse the result of a function such as ``lambda: work()``, if ``work`` is a coroutine function or a generator.

    :raises TypeError: if it is a coroutine or a generator, which nobody would run.
    """
    if type(result) in _NOT_STARTED:
        if isinstance(result, CoroutineType):
            result.close()  # or Python would add a warning
        raise TypeError(f"{name} has returned {_NOT_STARTED[type(result)]}, which would never run")


def checked_consumer(on_chunk: Callable[[bytes], object]) -> Callable[[bytes], None]:
    """Return a function that passes a chunk of a backup on, and fails if the chunk would be dropped.

    :raises TypeError: as :func:`check_function` does.
    """
    check_function("on_chunk", on_chunk, "chunk")
    return lambda chunk: check_has_run("on_chunk", on_chunk(chunk))


def named_like(original: Callable[..., object], method: Any, returns: str = "") -> Callable[..., Any]:
    """Give a method the name, docstring and parameters of another, for ``help``, the documentation and mocks.

    :param returns: the return annotation, with ``{}`` for that of the original; empty for none.
    """
    signature = inspect.signature(original)
    annotation = returns.format(signature.return_annotation) or signature.empty
    method.__name__, method.__doc__ = original.__name__, original.__doc__
    method.__signature__ = signature.replace(return_annotation=annotation)
    return method  # type: ignore[no-any-return]
