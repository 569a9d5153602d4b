"""Finds the fields that pydantic leaves out of JSON, such as one with ``Field(exclude=True)``."""

from __future__ import annotations

import dataclasses
from collections.abc import Iterable
from contextlib import suppress
from functools import lru_cache
from typing import Any

from ._pydantic import is_field_info, is_model
from .annotations import hints_of_fields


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
    """Return the fields of a class that can be left out, each with the results of ``Field`` that say so.

    :param is_checked: with False, an annotation that cannot be evaluated is skipped, and the others still count.
    """
    found = {}
    for name, notes in _notes_of(kind, is_checked).items():
        rules = [note for note in notes if _is_rule(note)]
        if rules:
            found[name] = rules
    return found


def _notes_of(kind: Any, is_checked: bool) -> dict[str, list[Any]]:
    """Return for each field what may be a result of ``Field``. pydantic also respects those of a plain dataclass."""
    if is_model(kind):
        return {name: [field] for name, field in kind.model_fields.items()}
    if not dataclasses.is_dataclass(kind):
        return {}

    defaults = {field.name: field.default for field in dataclasses.fields(kind)}
    hints = hints_of_fields(kind, defaults) if is_checked else _readable_hints(kind, defaults)
    return {name: [default, *getattr(hints.get(name), "__metadata__", ())] for name, default in defaults.items()}


def _readable_hints(kind: Any, names: Iterable[str]) -> dict[str, Any]:
    hints: dict[str, Any] = {}
    for name in names:
        with suppress(Exception):  # an annotation can be any expression
            hints |= hints_of_fields(kind, [name])
    return hints


def _is_rule(note: Any) -> bool:
    return is_field_info(note) and bool(note.exclude or getattr(note, "exclude_if", None))  # that is new in 2.12
