"""Marks a refusal that holds a field which pydantic excludes.

Only the process that raises a refusal can tell, because it has the instances. All others rely on its mark.
"""

from __future__ import annotations

import gc
from collections.abc import Iterable
from enum import Enum
from types import FunctionType, ModuleType, TracebackType
from typing import Any, Final

import msgspec

from .._values import field_names_in, has_excluded, has_loaded_pydantic, is_class_type, is_model, unsaved_attributes
from ..errors import HAS_EXCLUDED, DomainError
from .cbor import FEW_ITEMS
from .plain import CONTAINERS

_MAX_VALUES: Final = 4 * FEW_ITEMS
"""A refusal with more values is marked without a further search. That is more than can be sent."""
_CONTAINERS: Final = tuple(CONTAINERS)
_SHOW_NO_CONTENTS: Final = (type, Enum, ModuleType, FunctionType, TracebackType)


def is_marked(error: DomainError) -> bool:
    """Return whether a refusal has arrived with the mark."""
    return HAS_EXCLUDED in vars(error)


def sent_details(error: DomainError) -> dict[str, Any]:
    """Return the details with which a refusal that has arrived is passed on."""
    return error.details | {HAS_EXCLUDED: True} if is_marked(error) else error.details


def holds_excluded(error: DomainError, *, in_any_object: bool) -> bool:
    """Return whether a refusal has arrived with the mark, or holds a field that pydantic excludes.

    :param in_any_object: whether to look into objects that have no fields, too, because their text may be shown.
    """
    if is_marked(error):
        return True
    if not has_loaded_pydantic():
        return False

    values: list[Any] = [error.details, *error._in_message]
    if is_class_type(type(error)):
        values.append(error)
    seen = set()
    for value in values:  # the list grows during the loop
        if len(values) > _MAX_VALUES:
            return True
        if id(value) in seen:
            continue
        seen.add(id(value))
        if issubclass(type(value), DomainError) and is_marked(value):  # its message may show the field
            return True

        names = field_names_in(value)
        if names:
            fields = {name: getattr(value, name, None) for name in names}
            if has_excluded(type(value), fields):
                return True
            values += fields.values()
        values += _other_parts(value, in_any_object)
    return False


def _other_parts(value: Any, in_any_object: bool) -> Iterable[object]:
    """Return what a value holds outside its fields."""
    kind = type(value)
    if issubclass(kind, dict):
        return [*value, *value.values()]
    if issubclass(kind, _CONTAINERS):
        return list(value)
    if issubclass(kind, msgspec.Struct):
        return msgspec.structs.astuple(value)
    if is_model(kind):
        return unsaved_attributes(value).values()
    if not in_any_object or is_class_type(kind) or issubclass(kind, _SHOW_NO_CONTENTS):
        return ()
    return gc.get_referents(value)  # also what is in slots, or in a view of a dict
