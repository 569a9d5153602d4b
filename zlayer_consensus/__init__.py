"""A Raft consensus toolkit for Twisted: everything an application imports.

``__init__.pyi`` lists the public names. Each is loaded when it is first used.
"""

from ._util.exports import lazy_exports

__getattr__, __dir__, __all__ = lazy_exports(__name__)
