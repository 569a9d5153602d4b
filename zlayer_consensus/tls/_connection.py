"""One TLS connection, on either side: its handshake, who is at the other end, and why it has failed."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any, Final

import attrs
from OpenSSL import SSL
from twisted.internet.defer import Deferred, fail, succeed
from twisted.internet.error import ConnectionAborted, ConnectionLost
from twisted.internet.interfaces import (
    IDelayedCall,
    IOpenSSLClientConnectionCreator,
    IProtocol,
    IProtocolFactory,
    IReactorTime,
    IStreamClientEndpoint,
)
from twisted.protocols.tls import TLSMemoryBIOFactory, TLSMemoryBIOProtocol
from zope.interface import implementer

_HANDSHAKE_SECONDS: Final = 8.0
"""Time for a handshake, on both sides."""
_FAULTS: Final = {
    "http request": "it speaks plain HTTP, not TLS",
    "wrong version number": "it does not speak TLS",
    "packet length too long": "it does not speak TLS",
    "unsupported protocol": "it offers no version of TLS from 1.2 on",
    "peer did not return a certificate": "it has sent no certificate",
}
"""Plain wording for the OpenSSL errors that an operator is likely to see."""
_ALERTS: Final = {
    "unknown ca": "it does not trust the authority of the certificate that it got",
    "certificate expired": "it says that the certificate that it got has expired",
    "certificate required": "it requires a certificate, and has got none",
    # pyOpenSSL cannot choose the alert when our own check refuses a certificate.
    "internal error": "the certificate that it got is revoked there, or it expected another name in it",
}
"""Plain wording for the alerts that the other side may send."""


class HandshakeFailed(SSL.Error):
    """A TLS connection was not established. Its text is the reason, as a clause. No application data was exchanged."""

    def __init__(self, reason: str) -> None:
        super().__init__([("", "", reason)])  # the format of OpenSSL's own errors, which Twisted inspects
        self.reason = reason

    def __str__(self) -> str:
        return self.reason


class HandshakeAborted(ConnectionAborted):
    """This side has closed the connection before the handshake was complete. The other side may only be slow."""

    def __str__(self) -> str:
        return "it has not completed the TLS handshake"


def tls_reason(error: SSL.Error) -> str:
    """Return the reason why a TLS connection has failed, as a clause."""
    if isinstance(error, HandshakeFailed):
        return error.reason
    found = error.args[0] if error.args else None
    reasons = [str(each[-1]) for each in found] if isinstance(found, list) else [str(error)]
    reason = next((_FAULTS[each] for each in reasons if each in _FAULTS), "; ".join(reasons))
    alert = next((each for each in reasons if "alert" in each), None)
    if alert is None:
        return reason
    known = next((text for name, text in _ALERTS.items() if alert.endswith(name)), None)
    return known or f"it does not accept the connection, and its log says why ({alert})"


def refuses_certificate(error: Exception) -> bool:
    """Return whether the other side ended a connection because of this side's certificate.

    With TLS 1.3, this side may already have sent a request. The other side has not read it.
    """
    if not isinstance(error, SSL.Error) or not error.args or not isinstance(error.args[0], list):
        return False
    reasons = [str(each[-1]) for each in error.args[0]]
    return any("alert" in each and ("certificate" in each or each.endswith("unknown ca")) for each in reasons)


class TlsConnection(SSL.Connection):
    """A TLS connection that knows who is at the other end, and fails with a readable reason.

    :param wanted: the member or host that must be at the other end; empty for any member.
    """

    def __init__(self, context: SSL.Context, wanted: str = "") -> None:
        super().__init__(context)
        self.wanted = wanted
        self.certified = ""
        """The member at the other end, once its certificate is checked."""
        self.on_data: Callable[[int], object] | None = None
        """Called with the number of decrypted bytes, before the protocol gets them."""
        self._protocol: TLSMemoryBIOProtocol | None = None
        self._deadline: IDelayedCall | None = None
        self._waiting: list[Deferred[None]] = []
        self._problem: Exception | None = None
        self._over = False
        self._needs_input = False
        """Whether decrypting more requires more input."""
        self.is_revoked = False
        """If set, all data is discarded in both directions, because the connection is about to be aborted."""

    def attach(self, protocol: TLSMemoryBIOProtocol, reactor: IReactorTime) -> None:
        """Set the protocol that uses this connection, and abort it if the handshake times out."""
        self._protocol = protocol
        self._deadline = reactor.callLater(_HANDSHAKE_SECONDS, self.abort)

    def abort(self) -> None:
        """End the connection at once, if it is still open. The protocol gets no more data."""
        if self._protocol is None:
            self.is_revoked = True
        elif self._protocol.connected:
            self._protocol.abortConnection()

    def secured(self) -> Deferred[None]:
        """Wait until the handshake is complete; see the function of this name."""
        if self._over:
            return succeed(None) if self._problem is None else fail(self._problem)
        waiting: Deferred[None] = Deferred(self._waiting.remove)
        self._waiting.append(waiting)
        return waiting

    def do_handshake(self) -> None:
        """Continue the handshake with what has arrived so far."""
        try:
            super().do_handshake()
        except (SSL.WantReadError, SSL.SysCallError):
            raise  # more has to arrive, or the other side has hung up
        except SSL.Error as error:
            problem = HandshakeFailed(tls_reason(error))
            self._end(problem)
            raise problem from None
        self._end()

    def bio_write(self, buf: Any) -> int:
        """Add received bytes."""
        if self.is_revoked:
            return len(buf)
        self._needs_input = False
        return super().bio_write(buf)

    def send(self, buf: Any, flags: int = 0) -> int:
        """Encrypt data; return the number of bytes taken."""
        return len(buf) if self.is_revoked else super().send(buf, flags)

    def recv(self, bufsiz: int, flags: int | None = None) -> bytes:
        """Return the data of all records that have arrived, up to a size.

        A peer may send each byte in a separate record, and a call to the protocol costs much more than OpenSSL needs
        for a record.
        """
        if self._needs_input:
            raise SSL.WantReadError
        parts = [super().recv(bufsiz, flags)]
        room = bufsiz
        try:
            while room := room - len(parts[-1]):
                parts.append(super().recv(room))
        except SSL.WantReadError:
            self._needs_input = True
        except SSL.ZeroReturnError:
            pass  # the next call raises it again
        data = b"".join(parts)
        if self.on_data is not None:
            self.on_data(len(data))
        return data

    def bio_shutdown(self) -> None:
        """Record the end of the input."""
        self._needs_input = False
        # Twisted's TLS reports every end as ConnectionLost, which a member takes for the end of its peer's process.
        is_closed_here = self._protocol is not None and self._protocol.disconnecting
        self._end(HandshakeAborted() if is_closed_here else ConnectionLost())
        super().bio_shutdown()

    def _end(self, problem: Exception | None = None) -> None:
        if self._over:
            return
        if self._deadline is not None and self._deadline.active():
            self._deadline.cancel()
        self._over = True
        self._problem = problem
        waiting = self._waiting
        self._waiting = []
        for each in waiting:
            each.callback(None) if problem is None else each.errback(problem)


@implementer(IStreamClientEndpoint, IOpenSSLClientConnectionCreator)
@attrs.frozen
class TlsEndpoint:
    """An endpoint for TLS connections through ``endpoint``, each of which ``create`` makes.

    These connections encrypt each write at once. Those of ``wrapClientTLS`` keep small writes until the reactor's next
    turn, which makes heartbeats time out if the turns are slow.
    """

    create: Callable[[], TlsConnection]
    endpoint: IStreamClientEndpoint
    reactor: IReactorTime

    def connect(self, factory: IProtocolFactory) -> Deferred[IProtocol]:
        """Connect; fires with the protocol of ``factory``, without waiting for the handshake."""
        tls = TLSMemoryBIOFactory(self, True, factory, self.reactor)
        tls.protocol = TLSMemoryBIOProtocol
        connecting: Deferred[Any] = self.endpoint.connect(tls)
        return connecting.addCallback(lambda protocol: protocol.wrappedProtocol)

    def clientConnectionForTLS(self, protocol: TLSMemoryBIOProtocol) -> SSL.Connection:
        """Return the TLS state for a new connection."""
        connection = self.create()
        connection.attach(protocol, self.reactor)
        return connection
