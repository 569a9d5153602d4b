"""Converts what people write, such as a configuration file or the body of a request, to its declared type.

msgspec checks each value. This module adds what a person needs to correct a mistake, and msgspec's errors lack: the
full key, the value, and the rule in plain words. Types are declared with ``Annotated``:

- ``Meta(ge=…, le=…)`` gives the range of a number. Both bounds are required.
- ``Meta(description=…)`` completes the sentence "It must be …", for a value that is missing or of the wrong type.
- A function returns the rule that a value of the right type breaks, or None.
"""

from __future__ import annotations

import difflib
from collections.abc import Collection, Iterable, Mapping
from typing import Annotated, Any, Final, Literal, get_args, get_origin

import msgspec
from msgspec import UNSET, Meta, Struct

_DESCRIPTIONS: Final = {bool: "true or false", int: "an integer", float: "a number", str: "text", tuple: "a list"}


class InvalidValue(ValueError):
    """A value breaks a rule.

    :param key: where the value is, such as ``cluster.members[1].peer``. Lists are counted from 1.
    :param value: the value, or ``UNSET`` if it is missing, or is in the wrong place and may therefore be a secret.
    """

    def __init__(self, key: str, value: object, rule: str) -> None:
        super().__init__(f"{key}: {rule}")
        self.key = key
        self.value = value
        self.rule = rule


def convert(value: object, declared: Any, key: str = "") -> Any:
    """Return plain data as an instance of a type. A ``Struct`` accepts no unknown keys; defaults are not checked.

    :param declared: a ``Struct``, ``tuple[T, ...]``, ``dict[str, T]``, ``T | None``, a ``Literal`` or a scalar type.
    :param key: where the value is, for errors.
    :raises InvalidValue: for the first value that is wrong.
    """
    kind, notes = _split(declared)
    origin = get_origin(kind) or kind
    arguments = get_args(kind)
    if origin is not Literal and type(None) in arguments:
        return None if value is None else convert(value, arguments[0], key)

    if origin is tuple and isinstance(value, list | tuple):
        result: Any = tuple(convert(each, arguments[0], f"{key}[{at}]") for at, each in enumerate(value, 1))
    elif origin is dict or (isinstance(origin, type) and issubclass(origin, Struct)):
        result = _convert_table(value, declared, key)
    else:
        try:
            result = msgspec.convert(value, tuple if origin is tuple else declared)
        except (msgspec.ValidationError, UnicodeError):
            raise InvalidValue(key, value, f"must be {_describe(declared)}") from None

    for note in notes:
        if not callable(note):
            continue
        broken_rule = note(result)
        if broken_rule is not None:
            raise InvalidValue(key, value, broken_rule)
    return result


def refuse_unknown(names: Iterable[str], known: Collection[str], key: str = "") -> None:
    """Refuse the first of a table's keys that is not known. Errors suggest no key that starts with an underscore.

    :raises InvalidValue: with the most similar key that is known, or with all of them.
    """
    for name in names:
        if name not in known:
            public = [each for each in known if not each.startswith("_")]
            close = difflib.get_close_matches(str(name)[:80], public, 1)
            if close:
                hint = f'did you mean "{close[0]}"?'
            else:
                hint = "known are " + (", ".join(public) or "none")
            raise InvalidValue(_join(key, name), UNSET, f"unknown key; {hint}")


def _convert_table(table: object, declared: Any, key: str) -> Any:
    kind = _split(declared)[0]
    if not isinstance(table, Mapping):
        raise InvalidValue(key, UNSET, f"must be {_describe(declared)}")

    if get_origin(kind) is dict:
        name_type, value_type = get_args(kind)
        for name in table:
            convert(name, name_type, _join(key, name))
        return {name: convert(each, value_type, _join(key, name)) for name, each in table.items()}

    fields = {field.encode_name: field for field in msgspec.structs.fields(kind)}
    refuse_unknown(table, fields, key)
    found = {}
    for name, field in fields.items():
        if name in table:
            found[field.name] = convert(table[name], field.type, _join(key, name))
        elif field.required:
            raise InvalidValue(_join(key, name), UNSET, f"is missing; it must be {_describe(field.type)}")
    return kind(**found)


def _describe(declared: Any) -> str:
    """Return what a value of a type must be, in words."""
    kind, notes = _split(declared)
    origin = get_origin(kind) or kind
    constraints = [note for note in notes if isinstance(note, Meta)]
    meta = constraints[-1] if constraints else Meta()

    if meta.description:
        return meta.description
    if origin is Literal:
        return "one of " + ", ".join(get_args(kind))
    bounds = "" if meta.le is None else f" between {meta.ge} and {meta.le}"
    return _DESCRIPTIONS.get(origin, "a table") + bounds


def _split(declared: Any) -> tuple[Any, tuple[Any, ...]]:
    """Return a type without ``Annotated``, and its annotations."""
    if get_origin(declared) is not Annotated:
        return declared, ()
    kind, *notes = get_args(declared)
    return kind, tuple(notes)


def _join(key: str, name: str) -> str:
    return f"{key}.{name}" if key else name
