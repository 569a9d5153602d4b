"""Compares a value with its decoded copy. This is needed where application code takes part in the conversion."""

from __future__ import annotations

import functools
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import suppress
from typing import Any

from ..models import is_model, unsaved_attributes
from ..plain import MAPPINGS, SCALARS, FieldProxy, Problem, kind_of, real, shown
from ..times import TIMES, standard_time
from ._declared import field_names, fields_without_init, is_class_type
from ._forms import slot_names, type_name

_EXACT = frozenset((type(None), bool, int, str, bytes))
"""Types whose equal values cannot be told apart."""


def compare(before: Any, after: Any, *, exact: bool = False) -> Iterator[None]:
    """Compare two values, with types and the order of keys. Yields after each step, so that it can be done in slices.

    :param exact: whether times must also have the same zone and subclass.
    :raises Problem: at the first difference.
    """
    return _compare(before, after, set(), exact)


def _compare(before: Any, after: Any, active: set[int], exact: bool) -> Iterator[None]:
    yield
    if not exact and isinstance(before, TIMES) and isinstance(after, TIMES):
        with suppress(ValueError):
            before, after = standard_time(before), standard_time(after)  # both are converted, or neither

    kind = kind_of(before)
    if kind is not type(after):
        if isinstance(before, FieldProxy):
            yield from _compare(real(before), after, active, exact)
            return
        raise Problem(f"{type_name(kind)} would come back as {type_name(type(after))}")

    if kind in (list, tuple, deque, set, frozenset, *MAPPINGS) and len(before) != len(after):
        raise Problem(f"{len(before)} items would come back as {len(after)}")
    if kind is deque and before.maxlen != after.maxlen:
        raise Problem(f"its maximum length would come back as {after.maxlen}")
    if kind in (set, frozenset, *MAPPINGS):
        yield from _compare_keys(before, after, exact)

    if _fields(kind) is not None or kind in (list, tuple, deque, *MAPPINGS):
        if id(before) in active:  # a constructor has set a reference to an object's parent
            return
        active.add(id(before))
        others = (item for _, item in contents(after))
        for (step, item), other in zip(contents(before), others, strict=True):
            try:
                yield from _compare(item, other, active, exact)
            except Problem as problem:
                raise _in_part(problem, kind, step) from None
        yield from _compare_other_attributes(before, after, active, exact)
        active.remove(id(before))
    elif kind not in (set, frozenset):
        if kind in _INEXACT:  # times in different zones may compare equal, and NaN never does
            is_same = repr(before) == repr(after)
        else:
            is_same = before == after
        if not is_same:
            raise Problem(f"{shown(before)} would come back as {shown(after)}")
        if isinstance(before, dict):
            yield from _compare_subclass_of_dict(before, after, active, exact)


def _compare_subclass_of_dict(before: Any, after: Any, active: set[int], exact: bool) -> Iterator[None]:
    """Compare what ``==`` overlooks in a derived ``defaultdict`` or the like, above all the order of its keys."""
    if id(before) in active:
        return
    active.add(id(before))
    yield from _compare(dict(before), dict(after), active, exact)
    active.remove(id(before))


def _in_part(problem: Problem, kind: type, step: Any) -> Problem:
    """Return the problem of a container or an instance, given that of its item or field."""
    if _fields(kind) is None:
        return problem.inside(f"[{shown(step)}]")

    if step in fields_without_init(kind):
        problem = Problem(
            f"it has init=False, so it is not saved, and the constructor does not restore it ({problem.at(step)}); "
            "derive it from the other fields, as in __post_init__, or remove init=False, which in a state machine "
            "needs a new version"
        )
    return problem.inside(f".{step}")


def _compare_keys(before: Any, after: Any, exact: bool) -> Iterator[None]:
    """Compare the members of two sets, or the keys of two mappings and their order."""
    is_mapping = type(after) in MAPPINGS
    for key, other in zip(before, after, strict=True):
        is_there = key in after and (not is_mapping or key == other)
        if not is_there and not exact:
            candidates = [other] if is_mapping else after
            is_there = _is_same_moment(key, candidates)
        if not is_there:
            where = " in its place" if key in after else ""
            raise Problem(f"{shown(key)} would not come back{where}")
        yield


def _is_same_moment(key: Any, candidates: Iterable[Any]) -> bool:
    """Return whether a key contains times, and stands for the same moments as one of the candidates.

    ``==`` denies that for a time in an hour that its zone repeats or skips.
    """
    if not _has_times(key):
        return False
    for candidate in candidates:
        with suppress(Problem):
            for _ in compare(key, candidate):
                pass
            return True
    return False


def _has_times(key: Any) -> bool:
    parts = key if type(key) is frozenset else (item for _, item in contents(key))
    return isinstance(key, TIMES) or any(map(_has_times, parts))


def _compare_other_attributes(before: Any, after: Any, active: set[int], exact: bool) -> Iterator[None]:
    """Compare the attributes that are not fields. They are not encoded, so only the constructor can restore them."""
    kind = type(before)
    if _fields(kind) is None and not hasattr(before, "__dict__"):
        return
    for name, item in stored_attributes(before).items():
        if name in (_fields(kind) or ()) or is_cache(kind, name):
            continue
        try:
            yield from _compare(item, getattr(after, name), active, exact)
        except (Problem, AttributeError):
            advice = f"declare {name} as a field of {type_name(kind)}, with a type annotation"
            raise Problem(f"it is not saved, and would be lost; {advice}").inside(f".{name}") from None


def stored_attributes(value: Any) -> dict[str, Any]:
    """Return all attributes that an instance stores, whether or not they are fields."""
    slots = {name: getattr(value, name) for name in _slots(type(value)) if hasattr(value, name)}
    of_model = unsaved_attributes(value) if is_model(type(value)) else {}
    return {**getattr(value, "__dict__", {}), **slots, **of_model}


def is_cache(kind: type, name: str) -> bool:
    """Return whether an attribute may be lost: it is that of a ``cached_property``, or one of Python's own."""
    return name.endswith("__") or isinstance(getattr(kind, name, None), functools.cached_property)


_slots: Callable[[Any], list[str]] = functools.cache(slot_names)
_INEXACT = frozenset(SCALARS) - _EXACT


def contents(value: Any) -> Iterator[tuple[Any, Any]]:
    """Iterate over the ``(index, item)``, ``(key, value)`` or ``(field name, value)`` pairs of a value."""
    kind = kind_of(value)
    names = _fields(kind)
    if names is not None:
        return ((name, getattr(value, name, None)) for name in names)
    if kind in MAPPINGS:
        return iter(value.items())
    if kind in (list, tuple, deque):
        return enumerate(value)
    return iter(())


_fields: Callable[[Any], list[str] | None] = functools.cache(
    lambda kind: field_names(kind) if is_class_type(kind) else None
)
