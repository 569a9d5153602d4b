"""Writes that do not wait for the next turn of the event loop.

Twisted only buffers what is written, and sends it when the reactor next finds the socket writable. Its TLS holds a
small write back for one more turn. The peer is idle meanwhile.
"""

from __future__ import annotations

from typing import Any

from twisted.internet import tcp
from twisted.protocols.policies import ProtocolWrapper
from twisted.protocols.tls import TLSMemoryBIOProtocol


def write_through(transport: Any, data: bytes) -> None:
    """Write to a transport. With TLS, encrypt the data at once, so that :func:`send_now` can send it.

    The data would overtake what the transport's own ``write`` is holding back, so the caller must know that there is
    nothing.
    """
    if isinstance(transport, TLSMemoryBIOProtocol):
        # It is usually a BufferingTLSTransport, and only that subclass holds writes back.
        TLSMemoryBIOProtocol.write(transport, data)
    else:
        transport.write(data)


def send_now(transport: Any) -> None:
    """Pass what a TCP transport has buffered to its socket, so that the peer need not wait until this turn has ended.

    What the socket does not take stays in the buffer. So does everything if the connection is broken, and the reactor
    reports the error. Other transports are left to the reactor, and so is one that is closing or has paused its
    producer: writing would run their callbacks.
    """
    if isinstance(transport, ProtocolWrapper):  # TLS wraps TCP
        transport = transport.transport
    if not isinstance(transport, tcp.Connection):
        return
    if not transport.connected or transport.disconnecting:
        return
    # producerPaused alone is not enough, because it stays set if a producer ends while it is paused.
    if transport.producer is not None and transport.producerPaused:
        return
    transport.doWrite()
