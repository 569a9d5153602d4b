"""Compares the calls of two releases. A node cannot, because the log does not record those types."""

from __future__ import annotations

from typing import Any

from .._encoding.shapes import changes
from ..node import Application


def check_changed_calls(old: Application[Any, Any, Any], new: Application[Any, Any, Any]) -> None:
    """Check that the members of enums in the queries, results and refusals of a state machine keep their values.

    Unless this is a rollback to a lower version, they must also keep each field that has a default.

    :raises ValueError: if not, so that a client of the other release would misread a value.
    """
    is_rollback = new.version < old.version
    declared_now = new.types.shapes_of_calls()
    for path, before in old.types.shapes_of_calls().items():
        for change in changes(before, declared_now.get(path, before), path):
            if change.is_other_value:
                raise ValueError(
                    f"{change.sentence} than in the other release, whose clients would mean another member; restore "
                    "the values, and with auto(), add new members at the end"
                )
            if change.leaves_default and not is_rollback:
                raise ValueError(
                    f"{change.sentence}, but clients of the other release still have that field, and would not notice "
                    "that its value is lost; keep the field"
                )
