"""HTTP connections in both directions, and their limits. The owner of a site decides how requests are routed.

A route either gets the head and the body of a request directly, or passes the request on to twisted.web.

``_server``
    an incoming HTTP/1 connection: a state machine that enforces the limits.
``_parser``
    parses requests with httptools.
``_channel``
    runs twisted.web's requests and resources on such a connection.
``_site``
    what the connections of a listener share: limits, routes, slots, budgets and counters.
``_headers``
    the head of a request, and a complete response.
``_policy``, ``_api``
    what the daemon and applications need to write routes: policies, options, JSON bodies and errors.
``_streams``
    responses that are written in parts.
``_pool``
    outgoing connections: endpoints with or without TLS, and pools that keep connections alive.
``_resolver``
    non-blocking host name resolution.
``_treq``
    a treq client without the parts that nodes and their clients do not need.
"""

from .._util.exports import lazy_exports

__getattr__, __dir__, __all__ = lazy_exports(__name__)
