"""The store for blocking programs.

- ``_client``, ``_coordination``: its clients, and their watches, leases and locks.
"""

from ...._util.exports import lazy_exports

__getattr__, __dir__, __all__ = lazy_exports(__name__)
