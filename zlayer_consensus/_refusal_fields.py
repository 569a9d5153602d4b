"""The message of a refusal that has only its fields."""

from __future__ import annotations

from ._values import field_names_in
from ._values.sizes import short_str


def fields_of(error: Exception) -> tuple[str, ...] | None:
    """Return the names of the fields of a refusal, or None if its class has none."""
    return field_names_in(error)


def listed_fields(error: Exception) -> str:
    """Return the message of a refusal that has only its fields."""
    listed = ", ".join(f"{name}={short_str(getattr(error, name))}" for name in field_names_in(error) or ())
    return f"{type(error).__name__}: {listed}" if listed else ""
