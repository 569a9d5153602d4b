"""An application's state in SQLite."""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = ["Database", "ReplicatedDatabase", "Rows"]
__dir__ = __all__.copy
