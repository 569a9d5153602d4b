"""Helpers for inspecting a transport, with or without TLS."""

from __future__ import annotations

from typing import Any

from OpenSSL import SSL
from twisted.internet.defer import Deferred, succeed
from twisted.protocols.tls import TLSMemoryBIOProtocol


def certified_name(transport: Any) -> str | None:
    """Return the name in the certificate of the member at the other end of a connection.

    :param transport: the transport of a protocol.
    :return: the name; empty if :class:`PeerTls` has not verified one; None if the connection does not use TLS.
    """
    # The handle is None as soon as the connection is lost.
    return getattr(transport.getHandle(), "certified", "") if isinstance(transport, TLSMemoryBIOProtocol) else None


def secured(transport: Any) -> Deferred[None]:
    """Wait until the handshake of a connection is complete; fail if it fails.

    Cancelling only stops waiting: the handshake continues, and others may be waiting for it.

    :param transport: the transport of a protocol, with or without TLS.
    """
    wait = getattr(transport.getHandle(), "secured", None) if isinstance(transport, TLSMemoryBIOProtocol) else None
    return succeed(None) if wait is None else wait()


def is_tls_error(error: BaseException) -> bool:
    """Return whether TLS itself has failed, and not the connection below it."""
    return isinstance(error, SSL.Error) and not isinstance(error, SSL.SysCallError)
