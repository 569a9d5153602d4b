"""The replicated key-value store, which is the daemon's default application.

An embedding application can use it as well: run :data:`APPLICATION`. Every protocol uses the store through one
:class:`KeyValueService`, which checks rights, proposes commands, and serves reads and watches.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
