"""Lets an exception of a frozen class pass code that sets the attributes which every exception has.

``contextlib.contextmanager`` sets the traceback. In ``apply``, the resulting error would stop every member.
"""

from __future__ import annotations

from typing import Any, Final

_OF_EVERY_EXCEPTION: Final = ("__traceback__", "__cause__", "__context__", "__suppress_context__", "__notes__")


def thaw(kind: Any) -> None:
    """Let those attributes be set, if the class has its own ``__setattr__``. Its fields stay frozen."""
    own = kind.__setattr__
    if own is BaseException.__setattr__ or getattr(own, "is_thawed", False):
        return

    def set_attribute(self: BaseException, name: str, value: object) -> None:
        if name in _OF_EVERY_EXCEPTION:
            BaseException.__setattr__(self, name, value)
        else:
            own(self, name, value)

    set_attribute.is_thawed = True  # type: ignore[attr-defined]  # functions can have attributes
    kind.__setattr__ = set_attribute
