"""The transport over QUIC, for links that lose packets. It needs the extra ``quic``, which installs aioquic.

``_client``, ``_server``
    :class:`QuicNetwork` and :class:`QuicListener`, which run the two ends of a stream over a QUIC connection.
``_connection``
    one connection as a Twisted transport, which sends small writes twice.
``_port``
    a UDP socket that is shared by many connections.
``_congestion``
    a congestion controller that does not take random loss for congestion.
``_aioquic``
    aioquic's settings, and every use of its private names.
"""

from ._client import QuicNetwork
from ._server import QuicListener

__all__ = ["QuicListener", "QuicNetwork"]
