"""One QUIC connection, on either side, as a Twisted transport that delivers bytes in order.

What is written in one turn of the event loop is cut into numbered *segments*. A small segment is sent twice, in two
packets and on two streams of its own, so a lost packet delays neither it nor those after it. Other segments share one
long stream. The receiver delivers the segments in the order of their numbers, each once.

The first segment of each side is its greeting, which is for the owner of the connection and not for the protocol.
"""

from __future__ import annotations

import math
import struct
from collections.abc import Callable, Iterable
from contextlib import suppress
from typing import TYPE_CHECKING, Any, Final

from aioquic.quic import events
from twisted.internet.error import ConnectionLost
from twisted.internet.interfaces import IDelayedCall, IPushProducer, IReactorTime
from twisted.internet.protocol import Protocol
from twisted.logger import Logger
from twisted.python.failure import Failure

from ...tls import HandshakeFailed
from ._aioquic import Quic
from ._port import Address, Port

if TYPE_CHECKING:
    from ...tls import PeerTls


_HEADER: Final = struct.Struct(">QH")
"""The number and the size of a segment."""
_SEGMENT_BYTES: Final = 16 << 10
_SMALL_BYTES: Final = 2400
"""The largest segment that is sent twice: about two packets."""
_COPY_DELAY: Final = 0.002
"""Seconds until the second copy is sent. In the same packet, it would be lost together with the first."""
_MAX_STREAMS: Final = 256
"""With this many open streams, segments are sent only once. aioquic visits each stream for every packet."""
_MAX_BURSTS: Final = 8
"""How many bursts a connection sends in one turn of the event loop. aioquic's pacer limits each to about 16 packets."""
_MAX_UNACKNOWLEDGED: Final = 4 << 20
"""The producer is paused while more bytes than this wait for the peer."""
_MAX_HELD: Final = 32 << 20
"""Maximum bytes of segments that cannot be delivered yet. aioquic cannot slow a sender down, so the connection is
closed beyond that."""
_SEGMENT_OVERHEAD: Final = 128
"""The bytes of memory that such a segment takes besides its data."""
_HANDSHAKE_DATAGRAMS: Final = 100
"""How many datagrams a peer may send before it is accepted. A handshake takes about five."""
_PING_INTERVAL: Final = 0.75
"""Seconds between a client's pings. They keep NATs open, and with the silence timeout reveal a dead peer within 3 s."""
_KEY_DATAGRAMS = 1 << 22
"""Datagrams after which a client updates the keys. RFC 9001 allows twice as many, and aioquic never does it itself."""
_TIMER_RESOLUTION: Final = 0.001
_END_OF_TURN: Final = -math.inf
"""The time at which something is due that should happen at the end of this turn of the event loop."""

_log = Logger("zlayer_consensus.network")


class Connection:
    """A connection to a member. Nothing is delivered before the peer's certificate has been checked.

    :param quic: a new client or server.
    :param wanted: the member that must be at the other end; empty for any member.
    :param greeted: called with the peer's greeting. It must call :meth:`attach` or :meth:`abort`.
    :param ended: called once, with the reason as a clause, when the connection has ended.
    """

    def __init__(
        self,
        quic: Quic,
        port: Port,
        clock: IReactorTime,
        tls: PeerTls,
        wanted: str = "",
        *,
        greeted: Callable[[Connection, bytes], object],
        ended: Callable[[Connection, str], object],
    ) -> None:
        self.certified = ""
        """The member at the other end, once its certificate has been checked."""
        self._quic = quic
        self._port = port
        self._clock = clock
        self._tls = tls
        self._wanted = wanted
        self._greeted = greeted
        self._ended = ended
        self._is_client = quic.configuration.is_client
        self._open = True
        self._ids: set[bytes] = set()
        self._protocol: Protocol | None = None
        self._datagrams = 0
        """Sent and received with the current keys."""
        self._timer: IDelayedCall | None = None
        self._timer_at = math.inf
        self._ping_at = clock.seconds() + _PING_INTERVAL if self._is_client else math.inf

        self._written: list[bytes] = []
        self._next_to_send = 0
        """The number of the next segment to send."""
        self._long_stream: int | None = None
        self._copies: list[bytes] = []
        """The small segments that have been sent once, and are to be sent again at ``_copies_at``."""
        self._copies_at = math.inf
        self._producer: IPushProducer | None = None
        self._producing = True

        self._partial: dict[int, bytearray] = {}
        """The start of a segment, by stream."""
        self._held: dict[int, bytes] = {}
        """The complete segments that have not been delivered yet, by number."""
        self._held_bytes = 0
        self._next_to_deliver = 0
        """The number of the next segment to deliver."""
        self._reading = True
        self.add_id(quic.host_cid)

    # For the owner and the port

    def add_id(self, connection_id: bytes) -> None:
        """Receive the port's datagrams with this id."""
        self._ids.add(connection_id)
        self._port.connections[connection_id] = self

    def connect(self, address: Address, greeting: bytes) -> None:
        """Start a client's handshake. The greeting is sent when the server's certificate has been checked."""
        self._quic.connect(address, self._clock.seconds())
        self.write(greeting)

    def attach(self, protocol: Protocol) -> None:
        """Pass what follows the peer's greeting to a protocol. A server responds with an empty greeting."""
        if not self._is_client:
            self._send_segment(b"", self._clock.seconds(), is_small=True)
        self._protocol = protocol
        transport: Any = self
        protocol.makeConnection(transport)

    def datagram_received(self, data: bytes, address: Address) -> None:
        """Process a datagram, and respond at the end of this turn."""
        self._datagrams += 1
        if self._protocol is None and self._datagrams > _HANDSHAKE_DATAGRAMS:
            self.abort("it does not finish the handshake")
            return
        try:
            self._quic.receive_datagram(data, address, self._clock.seconds())
            self._handle_events()
        except Exception:
            self._crashed()
        self._deliver()
        self._wake(_END_OF_TURN)

    def abort(self, reason: str = "the certificate has been revoked") -> None:
        """End the connection at once, and send the reason to the peer.

        When a new revocation list names the peer's certificate, this method is called without a reason.
        """
        self._end(reason, reason)

    def _end(self, reason: str, for_peer: str = "") -> None:
        if not self._open:
            return
        self._open = False
        if self._timer is not None:
            self._timer.cancel()
        for connection_id in self._ids:
            self._port.connections.pop(connection_id, None)

        with suppress(Exception):  # aioquic may have failed before; the peer then notices the silence
            self._quic.close(reason_phrase=for_peer[:200])
            self._transmit(self._clock.seconds())
        self._quic.release()
        self._written = []
        self._held = {}
        self._partial = {}

        self._ended(self, reason)
        if self._protocol is not None:
            self._protocol.connectionLost(Failure(ConnectionLost(reason)))

    def _crashed(self) -> None:
        """End the connection after an exception. Only members may cause a traceback in the log."""
        failure = Failure()
        if self.certified:
            _log.failure("The QUIC connection with {member} is closed after an error", failure, member=self.certified)
        self._end(f"QUIC has failed: {failure.value!r:.200}")

    # The transport

    def write(self, data: bytes) -> None:
        """Send bytes at the end of this turn."""
        self.writeSequence((data,))

    def writeSequence(self, data: Iterable[bytes]) -> None:
        """Send bytes at the end of this turn."""
        if self._open:
            self._written.extend(data)
            self._wake(_END_OF_TURN)

    def registerProducer(self, producer: IPushProducer, streaming: bool) -> None:
        """Pause this producer while too much is unacknowledged."""
        self._producer = producer

    def unregisterProducer(self) -> None:
        """Forget the producer."""
        self._producer = None

    def pauseProducing(self) -> None:
        """Hold received data back."""
        self._reading = False

    def resumeProducing(self) -> None:
        """Deliver received data again."""
        self._reading = True
        self._wake(_END_OF_TURN)

    def loseConnection(self) -> None:
        """Send what was written, without waiting for its acknowledgement, and close the connection."""
        if self._open:
            with suppress(Exception):  # as in _end
                self._send(self._clock.seconds())
            self.abortConnection()

    def abortConnection(self) -> None:
        """Close the connection."""
        self.abort("the stream was closed")

    # Receiving

    def _handle_events(self) -> None:
        while self._open:
            event = self._quic.next_event()
            if event is None:
                return

            if isinstance(event, events.StreamDataReceived) and self.certified:
                self._stream_received(event)
            elif isinstance(event, events.HandshakeCompleted):
                self._check_certificate(event)
            elif isinstance(event, events.ConnectionIdIssued):
                self.add_id(event.connection_id)
            elif isinstance(event, events.ConnectionIdRetired):
                self._ids.discard(event.connection_id)
                self._port.connections.pop(event.connection_id, None)
            elif isinstance(event, events.ConnectionTerminated):
                if event.reason_phrase == "Idle timeout":
                    self._end("no UDP packets arrive from it")
                else:
                    self._end(f"closed with {event.reason_phrase[:200]!r}")
            elif isinstance(event, events.StreamDataReceived | events.StreamReset | events.StopSendingReceived):
                self.abort("it does not follow the protocol")

    def _check_certificate(self, event: events.HandshakeCompleted) -> None:
        """Set :attr:`certified`, or end the connection.

        A client has sent nothing but its ClientHello so far, so a server that it refuses here learns nothing more.
        """
        try:
            self.certified = self._tls.verify(self, event.peer_certificates, self._wanted, of_server=self._is_client)
        except HandshakeFailed as error:
            self._end(error.reason, "the certificate is refused, and the log of the refusing node says why")

    def _stream_received(self, event: events.StreamDataReceived) -> None:
        """Cut the data of a QUIC stream into segments, and hold each new one until :meth:`_deliver` passes it on."""
        data = self._partial.pop(event.stream_id, bytearray())
        data += event.data
        while len(data) >= _HEADER.size:
            number, size = _HEADER.unpack_from(data)
            end = _HEADER.size + size
            if len(data) < end:
                break
            is_duplicate = number < self._next_to_deliver or number in self._held
            if not is_duplicate:
                self._held[number] = bytes(data[_HEADER.size : end])
                self._held_bytes += size + _SEGMENT_OVERHEAD
            del data[:end]

        if data and not event.end_stream:
            self._partial[event.stream_id] = data
        if self._held_bytes > _MAX_HELD:
            self.abort("too much data has arrived that cannot be processed yet")

    def _deliver(self) -> None:
        while self._reading and self._next_to_deliver in self._held:
            data = self._held.pop(self._next_to_deliver)
            self._next_to_deliver += 1
            self._held_bytes -= len(data) + _SEGMENT_OVERHEAD
            try:
                if self._protocol is None:
                    self._greeted(self, data)
                else:
                    self._protocol.dataReceived(data)
            except Exception:  # as the reactor does for TCP
                self._crashed()

    # Sending

    def _wake(self, due: float) -> None:
        """Call :meth:`_work` no later than ``due``."""
        if not self._open or due >= self._timer_at:
            return

        self._timer_at = due
        if due == _END_OF_TURN:
            delay = 0.0
        else:
            delay = max(due - self._clock.seconds(), _TIMER_RESOLUTION)

        if self._timer is None:
            self._timer = self._clock.callLater(delay, self._work)
        else:
            self._timer.reset(delay)

    def _work(self) -> None:
        """Do everything that is due."""
        self._timer = None
        self._timer_at = math.inf
        self._deliver()
        if not self._open:
            return

        quic = self._quic
        now = self._clock.seconds()
        try:
            quic.handle_timer(now)
            self._send(now)
            if quic.is_closing():
                quic.handle_timer(math.inf)  # aioquic reports the end only after a waiting period, which we skip
            self._handle_events()
            self._update_producer()
            if self._open:
                quic_due = quic.get_timer() or math.inf
                self._wake(min(quic_due, self._ping_at, self._copies_at))
        except Exception:  # a connection without a timer would hang
            self._crashed()

    def _send(self, now: float) -> None:
        quic = self._quic
        if now >= self._ping_at:
            self._ping_at = now + _PING_INTERVAL
            quic.send_ping(0)
        if self._is_client and self._datagrams >= _KEY_DATAGRAMS:
            self._datagrams = 0
            quic.request_key_update()

        if now >= self._copies_at:
            copies = self._copies
            self._copies = []
            self._copies_at = math.inf
            for segment in copies:
                self._send_alone(segment)

        if self._written and self.certified:
            data = b"".join(self._written)
            self._written = []
            is_small = len(data) <= _SMALL_BYTES
            for start in range(0, len(data), _SEGMENT_BYTES):
                self._send_segment(data[start : start + _SEGMENT_BYTES], now, is_small=is_small)

        self._transmit(now)

    def _send_segment(self, data: bytes, now: float, *, is_small: bool) -> None:
        segment = _HEADER.pack(self._next_to_send, len(data)) + data
        self._next_to_send += 1
        if is_small and self._send_alone(segment):
            self._copies.append(segment)
            self._copies_at = min(self._copies_at, now + _COPY_DELAY)
            return

        if self._long_stream is None:
            self._long_stream = self._quic.get_next_available_stream_id(is_unidirectional=True)
        self._quic.send_stream_data(self._long_stream, segment)

    def _send_alone(self, segment: bytes) -> bool:
        """Send a segment on a stream of its own, unless it would have to wait; return whether it was sent."""
        quic = self._quic
        if quic.window_room < len(segment) or quic.open_streams >= _MAX_STREAMS:
            return False
        stream_id = quic.get_next_available_stream_id(is_unidirectional=True)
        quic.send_stream_data(stream_id, segment, end_stream=True)
        return True

    def _transmit(self, now: float) -> None:
        """Send what the congestion window and the pacer allow.

        Sending a burst takes time, after which the pacer may allow another one. With a single burst in each turn, a
        busy leader would send to all peers at the same low rate, and one that lags could not catch up.
        """
        for _ in range(_MAX_BURSTS):
            burst = self._quic.datagrams_to_send(now)
            self._datagrams += len(burst)
            for datagram, address in burst:
                self._port.send(datagram, address)
            if len(burst) <= 1:  # either nothing is left, or the next packet is not due yet
                break
            now = self._clock.seconds()

    def _update_producer(self) -> None:
        """Pause the producer while too much data is unacknowledged, and resume it afterwards."""
        if not self._open or self._producer is None or self._long_stream is None:
            return

        has_room = self._quic.unacknowledged(self._long_stream) <= _MAX_UNACKNOWLEDGED
        if has_room == self._producing:
            return
        self._producing = has_room
        if has_room:
            self._producer.resumeProducing()
        else:
            self._producer.pauseProducing()
