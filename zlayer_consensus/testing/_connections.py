"""Simulated TCP connections, over which a ``MemoryNetwork`` runs the real code of the streams."""

from __future__ import annotations

from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from twisted.internet.defer import Deferred
from twisted.internet.error import ConnectionLost
from twisted.internet.interfaces import IPushProducer, IReactorTime
from twisted.internet.protocol import Protocol, connectionDone
from twisted.python.failure import Failure

PACKET_BYTES = 256
"""The size of the packets on a link with limited bandwidth."""
_WINDOW_BYTES = 2048
"""A writer is paused when more than this is unread. Real buffers are larger, but so are real messages."""
_RETRANSMISSIONS = 15
"""How often a packet is sent again before the connection is given up, as in Linux."""


Enter = Callable[..., object]
"""``enter(call, *args)`` runs a call inside a process: now, later, or never if the process is dead."""


@dataclass(frozen=True)
class Medium:
    """What connections need of the network. The first two arguments of most functions are source and target.

    :param occupy: queues so many bytes on a link; returns the seconds until they have left.
    :param delay: draws the seconds until a packet arrives that is sent after so many retransmission delays.
    :param carries: decides whether a packet arrives that is a part of a write of so many bytes.
    :param travel: calls a function when a single packet has arrived, unless it is lost.
    :param sent: called with the address that has just sent a frame.
    :param sockets: the open ends of all connections.
    """

    clock: IReactorTime
    occupy: Callable[[str, str, int], float]
    delay: Callable[[str, str, int], float]
    carries: Callable[[str, str, int], bool]
    travel: Callable[[str, str, Callable[[], object]], object]
    sent: Callable[[str], object]
    sockets: dict[Socket, None] = field(default_factory=dict)


class _Packet(NamedTuple):
    """Data in transit. Empty data closes the connection."""

    data: bytes
    write_size: int
    """The size of the write that it is a part of."""


class Handshake(Protocol):
    """Stands for the HTTP upgrade: each end waits for one message before it starts the stream.

    ``received`` fires when that has arrived, and fails if the connection is closed first. Cancelling it closes the
    connection.
    """

    def __init__(self, socket: Socket) -> None:
        self.received: Deferred[None] = Deferred(lambda _: socket.abortConnection())
        socket.switch_to(self)

    def dataReceived(self, data: bytes) -> None:
        """Fire."""
        self.received.callback(None)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Fail, unless it was cancelled."""
        if not self.received.called:
            self.received.errback(reason)


class Socket:
    """One end of a connection, and the transport of its protocol.

    Data arrives in order. A lost packet is sent again at growing intervals, and holds up those behind it.

    :param enter: runs a call inside the process that owns this end.
    :param is_server: whether this end has accepted the connection.
    """

    peer: Socket

    def __init__(self, medium: Medium, address: str, enter: Enter, *, is_server: bool) -> None:
        self.address = address
        self.is_server = is_server
        self.protocol = Protocol()
        self.closed = False
        self.forgotten = False
        """Whether everything that this end sends is lost."""
        self.on_close: Callable[[], object] = lambda: None
        self._medium = medium
        self._enter = enter
        self._producer: IPushProducer | None = None
        self._producer_paused = False
        self._reading = True
        self._unsent: deque[_Packet] = deque()
        """The packets that wait for bandwidth."""
        self._in_transit: deque[tuple[float, _Packet]] = deque()
        """Each with the earliest time at which it arrives."""
        self._losses = 0
        self._unread_bytes = 0
        """How much of what this end has written the peer has not read yet."""
        self._inbox: deque[bytes] = deque()
        medium.sockets[self] = None

    @property
    def ends(self) -> tuple[str, str]:
        """The addresses of the client and of the server."""
        return (self.peer.address, self.address) if self.is_server else (self.address, self.peer.address)

    def switch_to(self, protocol: Protocol) -> None:
        """Pass all further data to this protocol."""
        self.protocol = protocol
        transport: Any = self
        protocol.makeConnection(transport)

    # The transport

    def write(self, data: bytes) -> None:
        """See ``ITransport``."""
        if data and not self.closed:  # an empty packet would close the connection
            self._send(data)
            self._unread_bytes += len(data)
            if self._unread_bytes > _WINDOW_BYTES and self._producer is not None and not self._producer_paused:
                self._producer_paused = True
                self._producer.pauseProducing()

    def writeSequence(self, data: Iterable[bytes]) -> None:
        """See ``ITransport``."""
        if not self.closed:
            self.write(b"".join(data))
            self._medium.sent(self.address)

    def loseConnection(self) -> None:
        """Close the connection, after the data that was written."""
        if not self.closed:
            self._send(b"")
            self.reset()

    def abortConnection(self) -> None:
        """Close the connection at once. Data that still waits for bandwidth or for a retransmission is dropped."""
        if not self.closed:
            if not self.forgotten and (self._unsent or self._losses):
                self.forgotten = True
                self._medium.travel(self.address, self.peer.address, self.peer.reset)
            self.loseConnection()

    def registerProducer(self, producer: IPushProducer, streaming: bool) -> None:
        """See ``IConsumer``."""
        self._producer = producer

    def unregisterProducer(self) -> None:
        """See ``IConsumer``."""
        self._producer = None

    def pauseProducing(self) -> None:
        """Stop reading."""
        self._reading = False

    def resumeProducing(self) -> None:
        """Resume reading."""
        self._reading = True
        self._soon(self._read)

    # Faults

    def reset(self) -> None:
        """Close this end without notifying the peer, whose next data is answered by a reset."""
        if not self.closed:
            self.closed = True
            self._medium.sockets.pop(self, None)
            self._soon(self._lost)

    def _lost(self) -> None:
        self.protocol.connectionLost(Failure(ConnectionLost()))
        self.on_close()

    def _soon(self, call: Callable[[], object]) -> None:
        self._medium.clock.callLater(0, self._enter, call)

    # Sending

    def _send(self, data: bytes) -> None:
        self._unsent.append(_Packet(data, len(data)))
        if len(self._unsent) == 1:
            self._next_packet()

    def _next_packet(self) -> None:
        """Queue one packet on the link. Connections thus take turns, and a heartbeat does not wait for an append."""
        medium = self._medium
        ends = (self.address, self.peer.address)
        while self._unsent and not self.forgotten:
            if wait := medium.occupy(*ends, min(len(self._unsent[0].data), PACKET_BYTES)):
                medium.clock.callLater(wait, self._packet_left)
                return
            self._depart(self._unsent.popleft())

    def _packet_left(self) -> None:
        data, write_size = self._unsent.popleft()
        if len(data) > PACKET_BYTES:
            self._unsent.appendleft(_Packet(data[PACKET_BYTES:], write_size))
        self._depart(_Packet(data[:PACKET_BYTES], write_size))
        self._next_packet()

    def _depart(self, packet: _Packet) -> None:
        delay = self._medium.delay(self.address, self.peer.address, 0)
        self._in_transit.append((self._medium.clock.seconds() + delay, packet))
        if len(self._in_transit) == 1:
            self._medium.clock.callLater(delay, self._arrive)

    def _arrive(self) -> None:
        """Deliver the oldest packet in transit, unless it is lost."""
        medium = self._medium
        ends = (self.address, self.peer.address)
        packet = self._in_transit[0][1]
        if self.forgotten:
            return
        if not medium.carries(*ends, packet.write_size):
            self._losses += 1
            if self._losses > _RETRANSMISSIONS:
                self.reset()
            else:
                backoff = 2 ** min(self._losses - 1, 4)
                medium.clock.callLater(medium.delay(*ends, backoff), self._arrive)
            return
        self._losses = 0
        self._in_transit.popleft()
        if self._in_transit:
            medium.clock.callLater(max(0.0, self._in_transit[0][0] - medium.clock.seconds()), self._arrive)
        self.peer._receive(packet.data)

    # Receiving

    def _receive(self, data: bytes) -> None:
        if not self.closed:
            self._inbox.append(data)
            self._enter(self._read)
        elif not self.peer.closed:
            self._medium.travel(self.address, self.peer.address, self.peer.reset)

    def _read(self) -> None:
        peer = self.peer
        while self._inbox and self._reading and not self.closed:
            data = self._inbox.popleft()
            if not data:
                self.reset()
                return
            peer._unread_bytes -= len(data)
            if peer._producer_paused and not peer._unread_bytes:
                peer._soon(peer._resume_producer)
            self.protocol.dataReceived(data)

    def _resume_producer(self) -> None:
        if self._producer_paused and not self._unread_bytes and self._producer is not None and not self.closed:
            self._producer_paused = False
            self._producer.resumeProducing()
