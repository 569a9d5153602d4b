"""The state of a class with fields: encoded values, one for each field, and one for each item of a collection."""

from ._changes import describe_changes
from ._machine import FieldsMachine
from ._shapes import shape_of_fields

__all__ = ["FieldsMachine", "describe_changes", "shape_of_fields"]
