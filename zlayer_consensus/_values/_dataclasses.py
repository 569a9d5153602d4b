"""The standard library's dataclasses."""

from __future__ import annotations

import dataclasses
import inspect
from typing import Any, ClassVar

from ._decorated import DecoratedClasses, copy_hooks_of
from ._system import DeclaredField
from .annotations import is_annotated_as


class Dataclasses(DecoratedClasses):
    """See :class:`ClassSystem`."""

    decorator = "@dataclass"
    factory_syntax = " = field(default_factory=...)"
    copy_hooks = copy_hooks_of(dataclasses.make_dataclass("Sample", [], frozen=True, slots=True))

    def owns(self, kind: Any) -> bool:
        return dataclasses.is_dataclass(kind)

    def declares_fields(self, kind: Any) -> bool:
        return "__dataclass_fields__" in vars(kind)

    def names(self, kind: Any) -> list[str]:
        return [each.name for each in dataclasses.fields(kind)]

    def fields(self, kind: Any) -> list[DeclaredField]:
        return [
            DeclaredField(each.name, each.name, Any, each.default, each.default_factory, each.init, each.compare)
            for each in dataclasses.fields(kind)
        ]

    def is_frozen(self, kind: Any) -> bool:
        # A subclass inherits the parameters of the decorator, also if it replaces the __setattr__ that enforces them.
        owner = next(base for base in kind.__mro__ if "__setattr__" in vars(base))
        is_enforced = self.declares_fields(owner) and inspect.isfunction(kind.__setattr__)
        return is_enforced and owner.__dataclass_params__.frozen and kind.__dataclass_params__.frozen


def is_marker(hint: object, owner: type) -> bool:
    """Return whether an annotation in the body of a class declares no field, even before the class is decorated."""
    return is_annotated_as(ClassVar, hint, owner) or is_annotated_as(dataclasses.KW_ONLY, hint, owner)


def is_field_declaration(value: object) -> bool:
    """Return whether a value in the body of a class is a result of ``field``."""
    return isinstance(value, dataclasses.Field)
