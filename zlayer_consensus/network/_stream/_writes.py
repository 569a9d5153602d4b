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

    The caller must be the transport's streaming producer, and may be resumed without having been paused. The peer must
    have received what was written before, and nothing may be written in another way afterwards.
    """
    if _is_socket(transport):
        direct = _DirectTransport(transport)
        return lambda parts: direct.write(b"".join(parts))
    if isinstance(transport, TLSMemoryBIOProtocol) and _is_socket(transport.transport):
        tls: Any = transport
        tls.transport = _DirectTransport(tls.transport)
        # Not the method of the usual subclass, which gathers small writes until the next turn.
        return lambda parts: TLSMemoryBIOProtocol.write(tls, b"".join(parts))
    write: WriteFrame = transport.writeSequence
    return write


def _is_socket(transport: object) -> bool:
    return isinstance(transport, tcp.Connection) and not transport.TLS


class _DirectTransport:
    """Stands in for a TCP transport, and leaves only that data to its buffer which the socket does not take."""

    def __init__(self, transport: Any) -> None:
        self._transport = transport

    def __getattr__(self, name: str) -> Any:
        return getattr(self._transport, name)

    def write(self, data: bytes) -> None:
        """See ``ITransport``."""
        transport = self._transport
        is_flushed = transport.producer is not None and not transport.producerPaused
        # In place of a number, a broken connection returns an exception. The reactor will get that, too.
        if is_flushed and isinstance(sent := transport.writeSomeData(data), int):
            data = data[sent:]
        if data:
            transport.producerPaused = True  # the transport resets this when its buffer is empty, and only then
            transport.write(data)
