"""BBR as the congestion control of single TCP sockets.

CUBIC, the default of most systems, takes every lost packet for congestion. On a long link that loses a few per cent, it
sends about 0.1 MB/s. BBR measures what the link carries.
"""

from __future__ import annotations

import errno
import socket
from typing import Any

_REASONS: dict[int | None, str] = {
    errno.ENOENT: "the kernel module tcp_bbr is not loaded",
    errno.EPERM: "net.ipv4.tcp_allowed_congestion_control does not list it, or the route forbids it",
}


def use_bbr(handle: Any) -> str:
    """Switch a TCP socket to BBR; return why the system refuses, or an empty string."""
    option = getattr(socket, "TCP_CONGESTION", None)
    if option is None:
        return "this system lets no program choose it"
    try:
        handle.setsockopt(socket.IPPROTO_TCP, option, b"bbr")
    except OSError as error:
        return _REASONS.get(error.errno, str(error))
    return ""
