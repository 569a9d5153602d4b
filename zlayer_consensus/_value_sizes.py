"""The former place of ``_values.sizes``."""

from ._values.sizes import bounded_str, can_be_shown, size_of

__all__ = ["bounded_str", "can_be_shown", "size_of"]
