"""A complete node, with its configuration, listeners and HTTP interface.

:func:`node_service` returns it as a service for any Twisted program. ``twistd zconsensus`` and :func:`run` put the same
service into a process of its own, and only they change that process.
"""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = [
    "ANYBODY",
    "Host",
    "HttpRequest",
    "HttpResponse",
    "Policy",
    "Principal",
    "RequestKind",
    "Right",
    "TimeBudget",
]
__dir__ = __all__.copy
