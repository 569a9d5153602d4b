"""Finds the fields that pydantic leaves out of JSON, such as one with ``Field(exclude=True)``."""

from __future__ import annotations

import dataclasses
import typing
from collections.abc import Callable, Iterable
from contextlib import suppress
from functools import lru_cache
from types import MappingProxyType
from typing import Annotated, Any, Final, NamedTuple

from ._pydantic import is_field_info, is_model
from .annotations import hints_of_fields


class _Rule(NamedTuple):
    """The arguments of ``Field`` that leave a field out."""

    exclude: bool
    exclude_if: Callable[[Any], bool] | None


def is_excluded(kind: Any, name: str, value: Any) -> bool:
    """Return whether pydantic would leave out a field of a class, if it has this value."""
    rules = exclusions_of(kind).get(name, ())
    return any(rule.exclude or rule.exclude_if(value) for rule in rules)


def has_excluded(kind: Any, fields: dict[str, Any]) -> bool:
    """Return whether pydantic would leave out any of these fields of a class whose annotations nothing has checked."""
    found = exclusions_of(kind, is_checked=False)
    return any(rule.exclude or rule.exclude_if(fields[name]) for name, rules in found.items() for rule in rules)


@lru_cache(maxsize=1024)
def exclusions_of(kind: Any, is_checked: bool = True) -> dict[str, list[Any]]:
    """Return the fields of a class that can be left out, each with the rules that say so.

    :param is_checked: with False, an annotation that cannot be evaluated is skipped, and the others still count.
    """
    found = {}
    for name, notes in _notes_of(kind, is_checked).items():
        rules = [rule for rule in map(_rule_of, notes) if rule.exclude or rule.exclude_if]
        if rules:
            found[name] = rules
    return found


def _notes_of(kind: Any, is_checked: bool) -> dict[str, list[Any]]:
    """Return for each field what may hold arguments of ``Field``. pydantic also respects those of a dataclass."""
    if is_model(kind):
        return {name: [field] for name, field in kind.model_fields.items()}
    if not dataclasses.is_dataclass(kind):
        return {}

    fields = {field.name: field for field in dataclasses.fields(kind)}
    hints = hints_of_fields(kind, fields) if is_checked else _readable_hints(kind, fields)
    return {name: [field.default, field.metadata, *_notes_in(hints.get(name))] for name, field in fields.items()}


def _notes_in(hint: Any) -> list[Any]:
    """Return the metadata of an annotation, also from inside ``Final``."""
    origin = typing.get_origin(hint)
    if origin is not Annotated and origin is not Final:
        return []
    inner, *notes = typing.get_args(hint)
    return [*_notes_in(inner), *notes]


def _readable_hints(kind: Any, names: Iterable[str]) -> dict[str, Any]:
    hints: dict[str, Any] = {}
    for name in names:
        with suppress(Exception):  # an annotation can be any expression
            hints |= hints_of_fields(kind, [name])
    return hints


def _rule_of(note: Any) -> _Rule:
    if is_field_info(note):
        return _Rule(bool(note.exclude), getattr(note, "exclude_if", None))  # that is new in 2.12
    if isinstance(note, MappingProxyType):  # the metadata of a dataclass's field
        return _Rule(note.get("exclude") is True, note.get("exclude_if"))
    return _Rule(False, None)
