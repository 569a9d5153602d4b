"""What all routes share: routing, authentication, errors and streamed responses.

- ``_router``, ``_routes``, ``_route_types``: finding a route, and declaring one.
- ``_access``, ``_browsers``: authentication and rights, and the refusal of cross-site requests.
- ``_errors``, ``_streams``: error responses, and streamed responses.
"""
