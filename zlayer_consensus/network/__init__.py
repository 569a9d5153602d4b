"""How nodes call each other: the contract of a transport, the messages and their encoding, and the transports.

To add a transport, add a package here. ``docs/tasks/parts.rst`` shows how to write one.

- ``_interfaces``: the contract: :class:`INetwork` calls peers, and :class:`IRaftService` is called by them.
- ``_messages``, ``_endpoints``, ``_codec``, ``_entries``, ``_errors``: the messages, and their form on any wire.
- ``_stream``: both ends of a connection that carries many calls at once.
- ``_http``, ``quic``: the transports.
"""

from .._util.exports import lazy_exports

__getattr__, _, _ = lazy_exports(__name__)

__all__ = [
    "MAX_BODY_BYTES",
    "Envelope",
    "HttpNetwork",
    "INetwork",
    "IRaftService",
    "ITransport",
    "StreamNetwork",
    "decode_request",
    "decode_response",
    "encode_error",
    "encode_reply",
    "encode_request",
    "raft_service_resource",
    "raft_site",
    "request_limits",
]
__dir__ = __all__.copy
