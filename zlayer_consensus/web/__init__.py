"""HTTP connections in both directions, and their limits. Routing belongs to twisted.web and Klein.

``_headers``
    the head of a request, and a complete response.
``_pool``
    outgoing connections: endpoints with or without TLS, and pools that keep connections alive.
``_resolver``
    look-ups of host names that block nothing.
``_treq``
    a treq client without the parts that nodes and their clients do not need.
"""

from lazy_loader import attach_stub

__getattr__, __dir__, __all__ = attach_stub(__name__, __file__)
