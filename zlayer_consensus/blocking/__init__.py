"""Clients and an embedded node for programs with ordinary, blocking calls.

``__init__.pyi`` lists the public names. Each is loaded when it is first used, so a client does not import the node.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
