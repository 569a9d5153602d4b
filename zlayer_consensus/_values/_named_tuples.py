"""Named tuples."""

from __future__ import annotations

from typing import Any

from ._system import MISSING, ClassSystem, DeclaredField, Maker


class NamedTuples(ClassSystem):
    """See :class:`ClassSystem`."""

    is_container = True
    own_attributes = ("_field_defaults",)

    def owns(self, kind: Any) -> bool:
        return issubclass(kind, tuple) and hasattr(kind, "_fields")

    def declares_fields(self, kind: Any) -> bool:
        return self.owns(kind) and "_fields" in vars(kind)

    def names(self, kind: Any) -> list[str]:
        return list(kind._fields)

    def fields(self, kind: Any) -> list[DeclaredField]:
        return [DeclaredField(name, name, default=kind._field_defaults.get(name, MISSING)) for name in kind._fields]

    def is_frozen(self, _kind: Any) -> bool:
        return True

    def only_stores(self, kind: Any) -> bool:
        return bool(kind.__bases__ == (tuple,))

    def compares_fields(self, kind: Any) -> bool:
        return kind.__eq__ is tuple.__eq__

    def check(self, kind: Any) -> None:
        self._check_attributes(kind)

    def maker(self, kind: Any) -> Maker:
        names = self.names(kind)
        return lambda fields: tuple.__new__(kind, map(fields.__getitem__, names))
