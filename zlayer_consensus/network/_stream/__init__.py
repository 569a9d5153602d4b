"""Streams: many calls over one connection, for any transport that carries bytes in order.

``_frames`` splits the bytes into frames and does no I/O. ``_client`` sends requests and ``_server`` handles them.
``_pool`` decides when streams are opened. Establishing the connection is up to the transport: over HTTP,
``http._upgrade`` turns a request into a stream.
"""
