"""An application's state in SQLite."""

from lazy_loader import attach_stub

__getattr__, _, _ = attach_stub(__name__, __file__)

__all__ = ["Database", "ReplicatedDatabase", "Rows"]
__dir__ = __all__.copy
