"""The TLS layer of a listener, with limits on the work that callers can cause in it.

Anybody can start a handshake, which costs as much as many requests. Records with little or no data cost the node far
more than their sender, and the protocols above TLS cannot see that work.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

from OpenSSL import SSL
from twisted.internet.interfaces import IAddress, IOpenSSLServerConnectionCreator, IProtocolFactory, IReactorTime
from twisted.internet.protocol import connectionDone
from twisted.protocols.tls import BufferingTLSTransport, TLSMemoryBIOFactory
from twisted.python.failure import Failure
from zope.interface import implementer

from .._access.admission import Admission, TimeBudget
from .._util.clock import monotonic
from ._connection import HandshakeFailed, TlsConnection

_TURN_SECONDS: Final = 0.005
"""How long TLS may hold the event loop in one turn, for all callers of a listener. A handshake takes about 1 ms."""
_HANDSHAKE_BYTES: Final = 32 << 10
"""The memory that a connection needs during its handshake, besides what it has sent."""
_MEMORY_BYTES: Final = 128 << 20
"""The memory for all connections of a listener together: about four thousand handshakes."""
_SLICE_BYTES: Final = 16 << 10
_SLICE_RECORDS: Final = 64
"""The most input passed to OpenSSL at a time. It cannot be interrupted, and needs about 3 µs per record."""
_BYTES_PER_RECORD: Final = 8
_SPARE_RECORDS: Final = 1000
"""Records must carry ``_BYTES_PER_RECORD`` bytes of data on average. A caller that falls short by ``_SPARE_RECORDS``
records is disconnected. Earlier data earns no credit."""
_HEADER_BYTES: Final = 5
_HANDSHAKE_RECORD: Final = 22
"""A record starts with its type, two bytes for the version, and two for the length (RFC 8446, section 5.1)."""


class TlsListener(TLSMemoryBIOFactory):
    """Wraps the protocols of another factory in TLS.

    :param create: returns the TLS state for a new connection.
    :param refused: called with the caller's host, with ``handshake`` or ``connection``, and with the reason for the
        failure.
    """

    def __init__(
        self,
        create: Callable[[], TlsConnection],
        refused: Callable[[str, str, str], object],
        factory: IProtocolFactory,
        reactor: IReactorTime,
    ) -> None:
        reactor = monotonic(reactor)
        super().__init__(_ServerCreator(), False, factory, reactor)
        self.create = create
        self.refused = refused
        self.reactor = reactor
        self.stopwatch = _Stopwatch(reactor)
        self.admission = Admission(TimeBudget(self.stopwatch, _TURN_SECONDS), {}, _MEMORY_BYTES)

    def buildProtocol(self, addr: IAddress | None) -> Any:
        """Return a protocol for a new connection, or None if the other factory refuses it."""
        protocol = self.wrappedFactory.buildProtocol(addr)
        return None if protocol is None else _Caller(self, protocol, getattr(addr, "host", "unknown"))


class _Stopwatch:
    """A clock that runs only during TLS work. The protocols above have their own budget and priorities."""

    def __init__(self, reactor: IReactorTime) -> None:
        self.callLater = reactor.callLater
        self._now = reactor.seconds
        self._total = 0.0
        self._started: float | None = None

    def seconds(self) -> float:
        """Return how long it has run."""
        return self._total

    def start(self) -> None:
        """Start the clock."""
        self._started = self._now()

    def stop(self) -> None:
        """Stop the clock if it is running."""
        if self._started is not None:
            self._total += self._now() - self._started
            self._started = None


class _Caller(BufferingTLSTransport):
    """A connection to a listener. What it receives is decrypted in slices, while there is time in this turn."""

    factory: TlsListener
    transport: Any

    def __init__(self, factory: TlsListener, protocol: Any, host: str) -> None:
        super().__init__(factory, protocol)
        self._host = host
        self._established = False
        self._memory = _HANDSHAKE_BYTES
        """The bytes that OpenSSL holds for the handshake."""
        self._input = b""
        """Received data that has not been passed to OpenSSL yet."""
        self._record_left = 0
        """How many bytes of the current record OpenSSL still lacks."""
        self._debt = 0
        """The bytes of data by which recent records fall short of ``_BYTES_PER_RECORD``."""
        self._queued = False
        self._paused = False
        """Whether the protocol wants no data now."""

    def makeConnection(self, transport: Any) -> None:
        """Start the handshake."""
        super().makeConnection(transport)
        connection: TlsConnection = self.getHandle()
        connection.on_data = self._decrypted
        _ = connection.secured().addCallbacks(self._handshake_done, self._handshake_failed)
        self._count()

    def _handshake_done(self, _: None) -> None:
        self._established = True
        self._memory = 0

    def _handshake_failed(self, failure: Failure) -> None:
        if isinstance(failure.value, HandshakeFailed):  # a caller that just disconnects may be a port check
            self.factory.refused(self._host, "handshake", failure.value.reason)

    def connectionLost(self, reason: Failure = connectionDone) -> None:
        """Free the memory."""
        self._input = b""
        self._memory = 0
        self._count()
        self.unregisterProducer()  # Twisted keeps it, and the cycle would keep the unsent data
        super().connectionLost(reason)

    def dataReceived(self, data: bytes) -> None:
        """Decrypt received data, now or in a later turn of the event loop."""
        self._input += data
        if self._memory:
            self._memory += len(data)
        if not self._queued:
            self._work(False)
        self._count()

    def _take_turn(self) -> None:
        self._work(True)
        self._count()

    def _work(self, own_turn: bool) -> None:
        """Decrypt buffered input. Established connections have priority over handshakes, and hosts take turns."""
        budget = self.factory.admission.budget
        while len(self._input) >= (1 if self._record_left else _HEADER_BYTES):
            if not (own_turn or budget.may_start(self._established)):
                self._queued = True
                self.transport.pauseProducing()
                budget.later(self._take_turn, self._established, self._host)
                return
            own_turn = False
            self._decrypt_slice()
        if self._queued:
            self._queued = False
            if self.connected and not (self._paused or self.transport.disconnecting):
                self.transport.resumeProducing()

    def _decrypt_slice(self) -> None:
        data = self._input
        end = self._record_left
        records = 0
        while end < _SLICE_BYTES and end + _HEADER_BYTES <= len(data) and records < _SLICE_RECORDS:
            # Visible only in TLS 1.2. OpenSSL would refuse each of up to 4000 renegotiation requests in the record one
            # by one, and continue.
            if self._established and data[end] == _HANDSHAKE_RECORD:
                self._disconnect("it asks for a renegotiation")
                return
            end += _HEADER_BYTES + (data[end + 3] << 8 | data[end + 4])
            records += 1
        size = min(end, len(data), _SLICE_BYTES)
        self._input = data[size:]
        self._record_left = end - size
        self._debt += records * _BYTES_PER_RECORD
        self.factory.stopwatch.start()
        try:
            super().dataReceived(data[:size])
        except Exception:
            self._abort()  # the reactor would do this, but not when we run from a later turn
            raise
        finally:
            self.factory.stopwatch.stop()
        if self.transport.disconnecting:
            self._input = b""
        elif self._debt > _SPARE_RECORDS * _BYTES_PER_RECORD:
            self._disconnect("it sends many records with little or no data")

    def _decrypted(self, size: int) -> None:
        self.factory.stopwatch.stop()
        self._debt = max(0, self._debt - size)

    def _disconnect(self, reason: str) -> None:
        self.factory.refused(self._host, "connection", reason)
        self._abort()

    def _abort(self) -> None:
        self._input = b""
        if self.connected:
            self.abortConnection()

    def pauseProducing(self) -> None:
        """Read nothing more from the caller for now."""
        self._paused = True
        self.transport.pauseProducing()

    def resumeProducing(self) -> None:
        """Resume reading once the buffered input is decrypted."""
        self._paused = False
        if not self._queued:
            self.transport.resumeProducing()

    def _count(self) -> None:
        """Report how much memory the connection takes here."""
        self.factory.admission.keep(self, self._memory or (len(self._input) if self._queued else 0))

    def forfeit(self) -> None:
        """Close the connection, because others need the memory."""
        self._abort()


@implementer(IOpenSSLServerConnectionCreator)
class _ServerCreator:
    def serverConnectionForTLS(self, protocol: Any) -> SSL.Connection:
        """Return the TLS state for a new connection."""
        listener: TlsListener = protocol.factory
        connection = listener.create()
        connection.attach(protocol, listener.reactor)
        return connection
