"""Socket options that the connections of peers and of all clients share."""

from __future__ import annotations

import socket
import sys
from contextlib import suppress
from typing import Final

_UNSENT_BYTES: Final = 64 << 10
_LINUX_TCP_NOTSENT_LOWAT: Final = 25
"""A Python that was built with the headers of an old Linux, as that of conda-forge is, lacks the name."""
_PROBE_SECONDS: Final = 1
"""The interval of keepalive probes on a silent connection."""


def limit_unsent_bytes(connection: socket.socket) -> None:
    """Let a TCP socket accept little more than it can send, if the system has an option for that.

    Otherwise it takes megabytes at once, and an upload on a slow link looks like a silent peer.
    """
    option = getattr(socket, "TCP_NOTSENT_LOWAT", _LINUX_TCP_NOTSENT_LOWAT if sys.platform == "linux" else None)
    if option is not None:
        with suppress(OSError):
            connection.setsockopt(socket.IPPROTO_TCP, option, _UNSENT_BYTES)


def close_when_dead(connection: socket.socket, seconds: float) -> None:
    """Let Linux close a TCP connection on which nothing is acknowledged for ``seconds``. Other systems do not.

    Keepalive probes make that work while the connection only waits for a reply. The peer's kernel acknowledges them, so
    a peer that is slow to reply keeps its connection. But an upload ends if the peer reads none of it for that long.
    """
    with suppress(AttributeError, OSError):
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_USER_TIMEOUT, int(seconds * 1000))
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPIDLE, _PROBE_SECONDS)
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_KEEPINTVL, _PROBE_SECONDS)
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_KEEPALIVE, 1)
