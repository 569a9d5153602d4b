"""Writes that do not wait for the next turn of the event loop.

Twisted only buffers what is written, and sends it when the reactor next finds the socket writable. That costs a turn
and three system calls, and the peer is idle meanwhile.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

from twisted.internet import tcp
from twisted.protocols.tls import TLSMemoryBIOProtocol

WriteFrame = Callable[[Sequence[bytes]], object]
"""Writes the parts of one frame."""


def frame_writer(transport: Any) -> WriteFrame:
    """Return a replacement for ``transport.writeSequence`` that gives the data to a socket at once.

    The caller must be registered as the transport's streaming producer. Its ``resumeProducing`` may be called without
    an earlier ``pauseProducing``.

    These writes would overtake data that was put into the transport's buffer in another way. So the peer must have
    received all that was written before, and all later writes must use the returned function.
    """
    if _is_socket(transport):
        direct = _DirectTransport(transport)
        return lambda parts: direct.write(b"".join(parts))
    if isinstance(transport, TLSMemoryBIOProtocol) and _is_socket(transport.transport):
        tls: Any = transport
        tls.transport = _DirectTransport(tls.transport)
        # The transport is usually a BufferingTLSTransport, whose own write holds small writes until the next turn.
        return lambda parts: TLSMemoryBIOProtocol.write(tls, b"".join(parts))
    write: WriteFrame = transport.writeSequence
    return write


def _is_socket(transport: object) -> bool:
    return isinstance(transport, tcp.Connection) and not transport.TLS


class _DirectTransport:
    """Wraps a TCP transport, and writes directly to its socket. Only what the socket does not take is buffered."""

    def __init__(self, transport: Any) -> None:
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        """See ``ITransport``."""
        transport = self._transport
        is_flushed = transport.producer is not None and not transport.producerPaused
        if is_flushed:
            sent = transport.writeSomeData(data)
            # In place of a number, a broken connection returns an exception. The reactor will get that, too.
            if isinstance(sent, int):
                data = data[sent:]

        if data:
            # Use this flag to record that the buffer has data. The transport resets it exactly when that is empty.
            transport.producerPaused = True
            transport.write(data)
