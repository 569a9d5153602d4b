"""The gRPC form of etcd's v3 protocol. It needs the extra ``grpc``, and is not public.

- ``_server``: admits calls to their methods, and sends clients away while the node cannot serve them.
- ``_connection``, ``_call``: an HTTP/2 connection with its limits, and one call on it.
- ``_methods``, ``_streams``, ``_protobuf``: translate each method to the key-value service, and encode its messages.
"""

from ._call import Call, GrpcError, Method
from ._methods import Services
from ._server import GrpcServer

__all__ = ["Call", "GrpcError", "GrpcServer", "Method", "Services"]
