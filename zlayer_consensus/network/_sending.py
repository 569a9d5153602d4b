"""Sends small messages without a detour through the event loop."""

from __future__ import annotations

from typing import Any

from twisted.internet.tcp import Connection
from twisted.python.reflect import requireModule

__all__ = ["send_now"]

_TLS: Any = requireModule("twisted.protocols.tls")
"""None in a process without pyOpenSSL."""


def send_now(transport: Any, data: bytes) -> None:
    """Write data to a transport, and send it before this function returns if that is possible.

    ``transport.write`` only keeps the data. The event loop sends it in its next turn, after three more system calls and
    whatever else has happened meanwhile. Use it all the same for data that more is likely to follow in this turn: what
    is kept leaves in one packet.

    No protocol hears from its transport during the call, except that it should pause. What cannot be sent, also because
    the connection is broken, is left to the event loop, and so is everything on transports other than TCP and TLS.
    """
    if _TLS is not None and isinstance(transport, _TLS.BufferingTLSTransport):
        _encrypt_and_send(transport, data)
        return
    if isinstance(transport, Connection) and _keeps_nothing(transport):
        try:
            sent = transport.getHandle().send(data)
        except OSError:  # the event loop will find out whether the connection is broken or only busy
            sent = 0
        data = data[sent:]
    if data:
        transport.write(data)


# Twisted may rename the buffers below. Then all data takes the usual way, and a test fails.


def _keeps_nothing(transport: Connection) -> bool:
    """Return whether data may go to the socket now, and overtakes none."""
    kept = getattr(transport, "_tempDataBuffer", True) or transport.dataBuffer
    return bool(transport.connected and not (kept or transport.TLS))


def _encrypt_and_send(transport: Any, data: bytes) -> None:
    if getattr(transport._aggregator, "_buffer", True):
        transport.write(data)
        return
    _TLS.TLSMemoryBIOProtocol.write(transport, data)  # the subclass would keep it for the next turn
    wire = transport.transport
    if isinstance(wire, Connection) and wire.connected and not (wire.disconnecting or wire.producerPaused):
        wire.doWrite()
