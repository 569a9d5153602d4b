"""Enforces what an annotation says beyond its type, as ``PositiveInt`` does. Decoding never does that."""

from __future__ import annotations

from collections.abc import Callable
from contextlib import suppress
from functools import partial
from types import UnionType
from typing import Annotated, Any, Final, Literal, Union, get_args, get_origin

import msgspec

from ..models import is_field_info, type_of_values, validator_of
from ..plain import Problem, real
from ._declared import is_class_type, types_of_arguments, unalias

_NOT_CONSTRAINTS: Final = (
    *("Doc", "DocInfo", "Unit", "Discriminator", "Tag"),
    *("PlainSerializer", "WrapSerializer", "SerializeAsAny", "WithJsonSchema", "SkipJsonSchema", "Examples"),
)
_LIMITS_OF_MSGSPEC: Final = ("gt", "ge", "lt", "le", "multiple_of", "pattern", "min_length", "max_length", "tz")


def constraint_of(kind: Any) -> Callable[[Any], Any] | None:
    """Return a function that returns a value as validators leave it, or raises ``Problem``; None if none is needed.

    :raises TypeError: if the annotation has a constraint that cannot be enforced.
    """
    found: list[object] = []
    for_msgspec = _reduced(kind, found, partial(_checked_type, seen=[]))
    if not found:
        return None
    is_for_msgspec = [isinstance(each, msgspec.Meta) for each in found]
    if any(is_for_msgspec):
        msgspec.inspect.type_info(for_msgspec)  # refuses a constraint that does not suit its type
    if any(type(each).__name__ == "Timezone" for each in found):
        raise TypeError("pydantic ignores Timezone; use AwareDatetime or NaiveDatetime")
    validate = None if all(is_for_msgspec) else validator_of(partial(_reduced, kind, []))

    def enforce(value: Any) -> Any:
        value = real(value) if validate is None else validate(real(value))
        if any(is_for_msgspec):
            try:
                msgspec.convert(value, for_msgspec)
            except msgspec.ValidationError as error:
                raise Problem(str(error)) from None
        return value

    return enforce


def _checked_type(kind: Any, seen: list[object]) -> Any:
    """Return the type of a class's values. Refuse constraints on its fields, unless pydantic enforces them."""
    origin = get_origin(kind) or kind
    if is_class_type(origin) and not hasattr(origin, "__pydantic_fields__") and kind not in seen:
        seen.append(kind)
        with suppress(NameError):  # the codec reports that
            for name, hint in types_of_arguments(kind).items():
                found: list[object] = []
                _reduced(hint, found, partial(_checked_type, seen=seen))
                if found:
                    cure = "make that class a BaseModel of pydantic, or remove the constraint"
                    raise TypeError(f"nothing validates {origin.__name__}.{name}; {cure}")
    return type_of_values(origin)


def _reduced(kind: Any, found: list[object], instance_of: Callable[[Any], Any]) -> Any:
    """Return an annotation without aliases and other notes than constraints, and add those to ``found``.

    :param instance_of: returns what stands for a class with fields, or for one like ``AwareDatetime``.
    """
    origin, arguments = get_origin(kind), get_args(kind)
    if origin is Annotated:
        notes = [each for note in arguments[1:] for each in (note.metadata if is_field_info(note) else [note])]
        found += (constraints := list(filter(_is_constraint, notes)))
        inner = _reduced(arguments[0], found, instance_of)
        return Annotated[inner, *constraints] if constraints else inner
    if type_of_values(kind) is not kind:
        found.append(kind)
        return instance_of(kind)
    if (unaliased := unalias(kind)) is not kind:
        return _reduced(unaliased, found, instance_of)
    if is_class_type(origin or kind):
        return instance_of(kind)
    if origin is Literal or not arguments:
        return kind
    generic: Any = Union if origin is UnionType else origin
    return generic[tuple(_reduced(each, found, instance_of) for each in arguments)]


def _is_constraint(note: object) -> bool:
    if isinstance(note, msgspec.Meta):
        return any(getattr(note, name) is not None for name in _LIMITS_OF_MSGSPEC)
    libraries = {base.__module__.partition(".")[0] for base in type(note).__mro__}
    is_known = bool(libraries & {"pydantic", "annotated_types"}) or hasattr(note, "__get_pydantic_core_schema__")
    return is_known and type(note).__name__ not in _NOT_CONSTRAINTS
