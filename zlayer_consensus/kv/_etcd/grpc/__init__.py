"""The gRPC form of etcd's v3 protocol. It needs the extra ``grpc``, and is not public.

``_server``
    admits calls to their methods, and sends clients away while the node cannot serve them.
``_connection``
    an HTTP/2 connection, and the limits on its frames.
``_call``
    one call: its messages, its deadlines and its status.
``_methods``, ``_streams``
    translate each method to the key-value service.
``_protobuf``
    encodes the messages.
"""

from ._call import Call, GrpcError, Method
from ._methods import Services
from ._server import GrpcServer

__all__ = ["Call", "GrpcError", "GrpcServer", "Method", "Services"]
