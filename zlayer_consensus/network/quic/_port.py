"""A UDP socket that passes each datagram to the connection whose id it carries."""

from __future__ import annotations

import socket
from collections.abc import Callable
from contextlib import suppress
from typing import Any, Final, Protocol

from aioquic.buffer import Buffer  # type: ignore[attr-defined]  # public, but not in an __all__
from aioquic.quic.packet import QuicHeader, pull_quic_header
from twisted.internet.defer import Deferred, maybeDeferred
from twisted.internet.interfaces import IReactorTime
from twisted.internet.protocol import DatagramProtocol

from ..._access.admission import TimeBudget
from ._aioquic import ID_BYTES

Address = tuple[str, int]

_TURN_SECONDS: Final = 0.005
"""How long a socket's datagrams may hold the event loop in one turn. The rest waits in the kernel, or is dropped."""
_SHARE_OF_PAUSE: Final = 0.1
_LONGEST_TURN_SECONDS: Final = 0.045
"""The budget adapts to the speed of the event loop. With a fixed one, a slow loop would read fewer datagrams than the
peers send, and its connections would time out.

When a socket has used up its budget, reading pauses. The new budget is ``_SHARE_OF_PAUSE`` of the time until the next
datagram is read, but at least ``_TURN_SECONDS`` and at most ``_LONGEST_TURN_SECONDS``. It applies until a turn exceeds
it, so a flood on a fast event loop gets a larger budget only once."""
_BUFFER_BYTES: Final = 4 << 20
"""The size that is requested for the socket's buffers. The kernel may have a lower limit."""


class Receiver(Protocol):
    """A connection, as its port sees it."""

    def datagram_received(self, data: bytes, address: Address) -> None:
        """Process a datagram."""

    def abort(self, reason: str) -> None:
        """Close the connection, and remove its ids from the port."""


class Port(DatagramProtocol):
    """Binds a UDP socket.

    :param unknown: called with header, datagram and sender if no connection has the datagram's id.
    :raises twisted.internet.error.CannotListenError: if the address cannot be bound.
    """

    noisy = False

    def __init__(
        self,
        reactor: Any,
        clock: IReactorTime,
        address: Address,
        unknown: Callable[[QuicHeader, bytes, Address], object] = lambda *_: None,
    ) -> None:
        self.connections: dict[bytes, Receiver] = {}
        """By connection id. Each connection has several."""
        self._unknown = unknown
        self._clock = clock
        self._budget = TimeBudget(clock, _TURN_SECONDS)
        self._paused_at: float | None = None
        interface, port = address
        self._socket = reactor.listenUDP(port, self, interface=interface)
        self._throughput = self._socket.maxThroughput
        for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):
            with suppress(OSError):  # some systems refuse a size above their limit
                self._socket.getHandle().setsockopt(socket.SOL_SOCKET, option, _BUFFER_BYTES)

    def datagramReceived(self, datagram: bytes, addr: Address) -> None:
        """Route a datagram."""
        is_reading = self._socket.maxThroughput > 0
        if is_reading and self._paused_at is not None:
            self._adapt_budget(pause_seconds=self._clock.seconds() - self._paused_at)
            self._paused_at = None
        if self._budget.over and is_reading:
            self._pause_reading()

        try:
            header = pull_quic_header(Buffer(data=datagram), host_cid_length=ID_BYTES)
        except ValueError:
            return

        connection = self.connections.get(header.destination_cid)
        if connection is None:
            self._unknown(header, datagram, addr)
        else:
            connection.datagram_received(datagram, addr)

    def _adapt_budget(self, pause_seconds: float) -> None:
        seconds = max(_SHARE_OF_PAUSE * pause_seconds, _TURN_SECONDS)
        self._budget = TimeBudget(self._clock, min(seconds, _LONGEST_TURN_SECONDS))

    def _pause_reading(self) -> None:
        """Read no more datagrams until a later turn of the event loop."""
        # In each turn, Twisted reads until it has maxThroughput bytes, which is forever if the datagrams are empty.
        self._socket.maxThroughput = 0
        self._paused_at = self._clock.seconds()
        self._budget.later(self._resume_reading)

    def _resume_reading(self) -> None:
        self._socket.maxThroughput = self._throughput

    def send(self, datagram: bytes, address: Address) -> None:
        """Send a datagram. If the socket's buffer is full or there is no route, it is lost like any other."""
        with suppress(OSError):
            self._socket.write(datagram, address)

    def close(self, reason: str) -> Deferred[None]:
        """Close all connections and the socket. Call this only once."""
        for connection in dict.fromkeys(self.connections.values()):
            connection.abort(reason)
        closed: Deferred[None] = maybeDeferred(self._socket.stopListening)
        return closed
