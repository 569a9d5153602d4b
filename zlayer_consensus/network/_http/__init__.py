"""The transport over HTTP: one request for each call, or a stream that is upgraded from a request.

- ``_client``, ``_stream_network``: calling peers, with single requests or with streams.
- ``_service``, ``_resource``, ``_server``: receiving their calls.
- ``_headers``, ``_upgrade``, ``_token``, ``_user_token``, ``_proofs``: what both sides agree on.
"""
