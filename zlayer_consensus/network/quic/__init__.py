"""The transport over QUIC, for links that lose packets. It needs the extra ``quic``, which installs aioquic.

- ``_client``, ``_server``: :class:`QuicNetwork` and :class:`QuicListener`, the two ends of a stream over QUIC.
- ``_connection``, ``_port``: one connection, which sends small writes twice, and the UDP socket that many share.
- ``_congestion``: a congestion controller that does not take random loss for congestion.
- ``_aioquic``: aioquic's settings, and every use of its private names.
"""

from ._client import QuicNetwork
from ._server import QuicListener

__all__ = ["QuicListener", "QuicNetwork"]
