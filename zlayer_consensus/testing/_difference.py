"""Describes how two states differ."""

from __future__ import annotations

from collections import deque
from contextlib import suppress
from decimal import Decimal, InvalidOperation
from typing import Any

from .._encoding.plain import MAPPINGS, safe_repr, shown
from .._encoding.typed.compare import contents


def difference(one: Any, other: Any, path: str = "state") -> tuple[str, str, str] | None:
    """Find the first difference between two decoded states of one type.

    :returns: its path, and what each state has there, as text; None if there is none.
    """
    if type(one) is type(other):
        mine = dict(contents(one))
        theirs = dict(contents(other))
        indexed = type(one) in (list, tuple, deque, *MAPPINGS)
        for key in {**mine, **theirs}:
            place = f"{path}[{shown(key)}]" if indexed else f"{path}.{key}"
            if key not in mine or key not in theirs:
                return place, _item(mine, key), _item(theirs, key)
            if found := difference(mine[key], theirs[key], place):
                return found
        if list(mine) != list(theirs):
            return f"the order of the keys of {path}", *contrast(safe_repr(list(mine)), safe_repr(list(theirs)))
        if mine or _is_same(one, other):
            return None
    return path, *contrast(safe_repr(one), safe_repr(other))


def _is_same(one: Any, other: Any) -> bool:
    """Compare two values of one type that have no parts."""
    if isinstance(one, int | set | frozenset):
        return bool(one == other)
    # Comparing the repr distinguishes 0.0 from -0.0, and treats NaN as equal to itself.
    return (isinstance(one, float | Decimal) or one == other) and safe_repr(one) == safe_repr(other)


def are_equal(one: Any, other: Any) -> bool:
    """Compare like ``==``, except that NaN equals NaN."""
    with suppress(InvalidOperation):  # a signalling NaN refuses even that
        if one == other:
            return True
    return difference(one, other) is None


def _item(items: dict[Any, Any], key: Any) -> str:
    return short(items[key]) if key in items else "missing"


def short(value: Any) -> str:
    """Return a value as text for a message."""
    return _excerpt(safe_repr(value), 0)


def contrast(one: str, other: str) -> tuple[str, str]:
    """Return two texts for a message. Long ones are cut so that their first difference remains."""
    differences = (at for at, (mine, theirs) in enumerate(zip(one, other, strict=False)) if mine != theirs)
    start = max(0, next(differences, min(len(one), len(other))) - 75)
    return _excerpt(one, start), _excerpt(other, start)


def _excerpt(text: str, start: int) -> str:
    return text if len(text) <= 200 else f"{'…' * bool(start)}{text[start : start + 150]}… ({len(text)} characters)"
