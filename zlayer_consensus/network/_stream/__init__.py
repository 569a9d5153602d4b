"""Streams: many calls over one connection, for any transport that carries bytes in order.

- ``_client``, ``_server``: the two ends.
- ``_pool``: decides when streams are opened. Establishing the connection is up to the transport.
- ``_frames``, ``_writes``: splitting bytes into frames, and sending them at once.
"""
