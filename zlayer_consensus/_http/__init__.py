"""HTTP connections in both directions, and their limits. The owner of a site decides how requests are routed.

A route either gets the head and the body of a request directly, or passes the request on to twisted.web.

- ``_server``, ``_parser``, ``_headers``: an incoming HTTP/1 connection, which enforces the limits, and its messages.
- ``_channel``: runs twisted.web's requests and resources on such a connection.
- ``_site``: what the connections of a listener share: limits, routes, slots, budgets and counters.
- ``_policy``, ``_api``, ``_streams``: what routes are written with: policies, options, JSON, and responses in parts.
- ``_finish``: the end of a route, with a response or after its client has left.
- ``_pool``, ``_resolver``, ``_treq``: outgoing connections, the lookup of their names, and a small treq client.
- ``_congestion``, ``_flush``: BBR for single sockets, and sending without a turn of the event loop.
"""

from .._util.exports import lazy_exports

__getattr__, __dir__, __all__ = lazy_exports(__name__)
