"""Writes that do not wait for the next turn of the event loop.

Twisted only buffers what is written, and sends it when the reactor next finds the socket writable. Its TLS holds a
small write back for one more turn. The peer is idle meanwhile.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from twisted.protocols.tls import TLSMemoryBIOProtocol

from ..._http import send_now


def write_frame(transport: Any, parts: Sequence[bytes]) -> None:
    """Write the parts of a frame to a transport, and flush its buffer.

    With TLS, the frame would overtake data that the transport's own ``write`` is holding back. So the peer must have
    received all that was written before the first frame, and all later writes must use this function.
    """
    if isinstance(transport, TLSMemoryBIOProtocol):
        # It is usually a BufferingTLSTransport, and only that subclass holds writes back.
        TLSMemoryBIOProtocol.write(transport, b"".join(parts))
        send_now(transport.transport)
    else:
        transport.writeSequence(parts)
        send_now(transport)
