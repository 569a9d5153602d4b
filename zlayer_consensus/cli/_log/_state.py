"""Prints a state, or a part of it, with one value in each line."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator
from itertools import islice
from typing import Any, Final

from ..._encoding.plain import MAPPINGS, MAX_DEPTH
from ..._encoding.typed.compare import contents
from ...errors import ExitCode
from .._exit import CommandFailed
from .._output import Output, printable

_ROOT: Final = "state"
_STARTS_AT_ROOT: Final = re.compile(rf"{_ROOT}($|[.\[{{])")
_MAX_LISTED: Final = 30


def print_state(state: object, wanted: str, out: Output) -> None:
    """Print the values at and below a path.

    :param wanted: a path as it is printed, with or without its first word; empty for the whole state.
    :raises CommandFailed: if the state has nothing there.
    """
    for path, text in _values(*_find(state, wanted)):
        out.put("value", {"path": path, "repr": text}, printable(f"{path} = {text}"))


def _find(state: object, wanted: str) -> tuple[str, Any, dict[int, str]]:
    """Follow a path, and return the arguments for :func:`_values`.

    The path is compared with the printed steps, and is not evaluated. So it can name a key of any type.
    """
    if _STARTS_AT_ROOT.match(wanted):
        rest = wanted.removeprefix(_ROOT)
    elif _is_boundary(wanted):
        rest = wanted
    else:
        rest = f".{wanted}"

    path = _ROOT
    value = state
    outer: dict[int, str] = {}
    while rest and not (rest == "{}" and isinstance(value, set | frozenset)):
        found = _next_step(value, rest)
        if found is None:
            raise CommandFailed(printable(f"{path} has no {rest}; {_offer(value)}"), ExitCode.CONFIGURATION)
        outer[id(value)] = path
        step, value, rest = found
        path += step
    return path, value, outer


def _next_step(value: Any, rest: str) -> tuple[str, Any, str] | None:
    """Return the step with which the rest of a path starts, the item there, and what then remains of the path."""
    for step, item in _steps(value):
        if _starts_with(rest, step):
            return step, item, rest.removeprefix(step)

    # A shell removes quotes, so a key that is text may also have the other quotes, or none.
    for key, item in contents(value) if type(value) in MAPPINGS else ():
        spellings = (f"[{key}]", f"[{json.dumps(key, ensure_ascii=False)}]") if type(key) is str else ()
        for spelling in spellings:
            if _starts_with(rest, spelling):
                return f"[{_text(key)}]", item, rest.removeprefix(spelling)
    return None


def _starts_with(rest: str, step: str) -> bool:
    return rest.startswith(step) and _is_boundary(rest.removeprefix(step))


def _is_boundary(rest: str) -> bool:
    return not rest or rest.startswith((".", "[", "{"))


def _offer(value: Any) -> str:
    """Say which steps lead on from a value."""
    listed = [step for step, _ in islice(_steps(value), _MAX_LISTED)]
    if not listed:
        return f"it is a value of type {type(value).__name__}, without fields, keys or indexes"
    more = sum(1 for _ in contents(value)) - len(listed)
    return f"it has {', '.join(listed)}" + (f", and {more:,} more" if more else "")


def _has_fields(value: Any) -> bool:
    first = next(contents(value), None)
    return first is not None and isinstance(first[0], str) and type(value) not in MAPPINGS


def _steps(value: Any) -> Iterator[tuple[str, Any]]:
    """Yield each field or item of a value, after the text that it adds to a path."""
    has_fields = _has_fields(value)
    for key, item in contents(value):
        yield f".{key}" if has_fields else f"[{_text(key)}]", item


def _values(path: str, value: Any, outer: dict[int, str]) -> Iterator[tuple[str, str]]:
    """Yield the path and the text of each innermost value, and of each instance. Equal states give the same texts.

    :param outer: the paths of the values that contain this one, by their ids. A faulty state may contain itself.
    """
    if id(value) in outer:
        yield path, f"(the same object as {outer[id(value)]})"
        return
    if isinstance(value, set | frozenset) and value:
        yield from ((f"{path}{{}}", text) for text in sorted(map(_text, value)))
        return
    if next(contents(value), None) is None or len(outer) > MAX_DEPTH:
        yield path, safe_repr(value)
        return

    inner = outer | {id(value): path}
    if _has_fields(value):
        yield path, f"{type(value).__name__}(...)"  # classes in a union can have the same fields
    for step, item in _steps(value):
        yield from _values(path + step, item, inner)


def _text(key: Any) -> str:
    """Return a key or a member of a set as text. Unlike ``repr``, this does not depend on the order of a set."""
    if isinstance(key, frozenset):
        return f"{{{', '.join(sorted(map(_text, key)))}}}"
    if items := [_text(item) for _, item in contents(key)]:
        return f"{'' if type(key) is tuple else type(key).__name__}({', '.join(items)})"
    return safe_repr(key)


def safe_repr(value: object) -> str:
    """Return the ``repr`` of a value, or else why it has none. An integer with too many digits is in hexadecimal."""
    try:
        return _repr(value)
    except Exception as error:  # its class may raise anything
        return f"(a value of type {type(value).__name__} cannot be shown: {type(error).__name__})"


def _repr(value: Any) -> str:
    try:
        return repr(value)
    except ValueError:
        if type(value) is int:
            return hex(value)
        if isinstance(value, set | frozenset):
            items = (_repr(item) for item in value)
        elif type(value) in MAPPINGS:
            items = (f"{_repr(key)}: {_repr(item)}" for key, item in contents(value))
        elif next(contents(value), None) is not None:
            items = (_repr(item) for _, item in contents(value))
        else:
            raise
        return f"{type(value).__name__}({', '.join(items)})"
