"""Classes with commands and queries: their definition, running their methods, fields and timers."""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = ["Timers"]
__dir__ = __all__.copy
