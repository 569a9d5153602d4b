"""Questions about any connection, with or without TLS. They can also be asked in a process without pyOpenSSL."""

from __future__ import annotations

from typing import Any

from twisted.internet.defer import Deferred, succeed
from twisted.python.reflect import requireModule

__all__ = ["certified_name", "is_tls_error", "secured"]

_SSL: Any = requireModule("OpenSSL.SSL")
_TLS: Any = requireModule("twisted.protocols.tls")


def certified_name(transport: Any) -> str | None:
    """Return the name in the certificate of the member at the other end of a connection.

    :param transport: the transport of a protocol.
    :return: the name; empty if nobody has proved it with :class:`PeerTls`; None without TLS, where nobody can.
    """
    # The handle is None as soon as the connection is lost.
    return getattr(transport.getHandle(), "certified", "") if _is_tls(transport) else None


def secured(transport: Any) -> Deferred[None]:
    """Wait until the handshake of a connection is complete; fail if it fails.

    Cancelling ends the wait only: the handshake goes on, and others may wait for it.

    :param transport: the transport of a protocol, with or without TLS.
    """
    wait = getattr(transport.getHandle(), "secured", None) if _is_tls(transport) else None
    return succeed(None) if wait is None else wait()


def is_tls_error(error: BaseException) -> bool:
    """Return whether TLS itself has failed, and not the connection below it."""
    return _SSL is not None and isinstance(error, _SSL.Error) and not isinstance(error, _SSL.SysCallError)


def _is_tls(transport: object) -> bool:
    return _TLS is not None and isinstance(transport, _TLS.TLSMemoryBIOProtocol)
