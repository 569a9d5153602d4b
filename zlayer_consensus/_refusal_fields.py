"""Reads the fields of a refusal that is a dataclass or an attrs class. ``DomainError`` makes its details of them."""

from __future__ import annotations

import dataclasses
from typing import Any

from ._value_sizes import short_str


def fields_of(error: Exception) -> list[str] | None:
    """Return the names of the fields of a refusal, or None if it is neither an attrs class nor a dataclass."""
    kind: Any = type(error)
    if hasattr(kind, "__attrs_attrs__"):
        return [each.name for each in kind.__attrs_attrs__]
    if dataclasses.is_dataclass(kind):
        return [each.name for each in dataclasses.fields(kind)]
    return None


def listed_fields(error: Exception) -> str:
    """Return the message of a refusal that has only its fields."""
    listed = ", ".join(f"{name}={short_str(getattr(error, name))}" for name in fields_of(error) or ())
    return f"{type(error).__name__}: {listed}" if listed else ""
