"""Classes with commands and queries: their definition, running their methods, fields and timers."""

from lazy_loader import attach_stub

__getattr__, _, _ = attach_stub(__name__, __file__)

__all__ = ["Replicated", "Timers", "command", "query"]
__dir__ = __all__.copy
