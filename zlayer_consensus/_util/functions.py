"""Checks the functions that an application passes, and names those that stand for others."""

from __future__ import annotations

import inspect
import re
import sys
from collections.abc import Callable
from types import AsyncGeneratorType, CoroutineType, GeneratorType
from typing import Any, Final, TypeVar

_NOT_STARTED: Final = {CoroutineType: "a coroutine", GeneratorType: "a generator", AsyncGeneratorType: "a generator"}
_Documented = TypeVar("_Documented", bound=Callable[..., Any])
_KINDS = ("param", "return", "raises")
_FIELD = re.compile(rf"^:({'|'.join(_KINDS)}) ?([^:]*):.*(?:\n .*)*", re.MULTILINE)


def signature_of(function: Callable[..., object], *, follow_wrapped: bool = True) -> inspect.Signature:
    """Return the signature of an application's function or class, whose annotations may name what is not defined."""
    if sys.version_info >= (3, 14):
        from annotationlib import Format

        return inspect.signature(function, follow_wrapped=follow_wrapped, annotation_format=Format.FORWARDREF)
    return inspect.signature(function, follow_wrapped=follow_wrapped)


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
    method.__name__ = original.__name__
    method.__doc__ = original.__doc__
    method.__signature__ = signature.replace(return_annotation=annotation)
    return method  # type: ignore[no-any-return]


def with_fields_of(source: object, *, errors: bool = True) -> Callable[[_Documented], _Documented]:
    """Add the ``:param`` and ``:raises`` fields that a docstring lacks, from the callable to which it passes its calls.

    That serves ``help`` and the manual. Editors read the source, so the docstring itself has to say the main things.

    :param errors: whether the errors are the same, too.
    """

    def decorate(target: _Documented) -> _Documented:
        text = inspect.cleandoc(target.__doc__ or "")
        parameters = inspect.signature(target).parameters
        takes_any = any(each.kind is each.VAR_KEYWORD for each in parameters.values())
        inherited = {
            (kind, name): field
            for (kind, name), field in _fields(inspect.cleandoc(source.__doc__ or "")).items()
            if (kind == "raises" and errors) or (kind == "param" and (takes_any or name in parameters))
        }
        fields = inherited | _fields(text)
        places = {name: place for place, name in enumerate(parameters)}
        order = sorted(fields, key=lambda key: (_KINDS.index(key[0]), places.get(key[1], len(places))))
        target.__doc__ = "\n".join([_FIELD.sub("", text).rstrip(), "", *(fields[key] for key in order)])
        return target

    return decorate


def _fields(docstring: str) -> dict[tuple[str, str], str]:
    """Return the text of each field, by its kind and its first name."""
    return {(each[1], each[2].partition(",")[0]): each[0] for each in _FIELD.finditer(docstring)}
