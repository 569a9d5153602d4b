"""What dataclasses and attrs have in common: a decorator generates the methods of a class."""

from __future__ import annotations

from types import CodeType
from typing import Any, Final

from .._util.functions import signature_of
from ._system import ClassSystem

POST_INIT_HOOKS: Final = ("__post_init__", "__attrs_post_init__")
"""The methods that a generated constructor calls once it has stored the fields."""
INIT_HOOKS: Final = ("__attrs_pre_init__", *POST_INIT_HOOKS)
"""All methods that it calls."""


class DecoratedClasses(ClassSystem):
    """See :class:`ClassSystem`."""

    def only_stores(self, kind: Any) -> bool:
        if not _is_generated(kind, "__init__"):
            return False
        if kind.__new__ is not object.__new__ or type(kind).__call__ is not type.__call__:
            return False
        if kind.__setattr__ is not object.__setattr__ and not self.is_frozen(kind):
            return False
        if any(hasattr(kind, name) for name in INIT_HOOKS):
            return False
        return set(signature_of(kind).parameters) == {each.argument for each in self.fields(kind)}

    def compares_fields(self, kind: Any) -> bool:
        return _is_generated(kind, "__eq__") and all(each.is_compared for each in self.fields(kind))


def _is_generated(kind: type, name: str) -> bool:
    """Return whether dataclasses or attrs have generated a method of a class.

    Neither library tells. If this heuristic breaks, values only get extra checks, and keys are found more slowly.
    """
    code = getattr(vars(kind).get(name), "__code__", None)
    if code is None:
        return False
    return bool(code.co_qualname.startswith("__create_fn__") or code.co_filename.startswith("<attrs gen"))


def copy_hooks_of(sample: Any) -> tuple[CodeType, ...]:
    """Return :attr:`ClassSystem.copy_hooks`, given a frozen class with slots that the library has made."""
    return sample.__getstate__.__code__, sample.__setstate__.__code__
