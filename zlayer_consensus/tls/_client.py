"""TLS for a program that calls a node's client listener."""

from __future__ import annotations

from contextlib import suppress
from typing import Final

from OpenSSL import SSL, crypto
from twisted.internet.interfaces import IReactorTime, IStreamClientEndpoint

from .._util.variables import anchored
from ..errors import ConfigError
from ._chains import read_certificates, trust
from ._connection import HandshakeFailed, TlsConnection, TlsEndpoint, refuses_certificate, tls_reason
from ._context import is_ip_address, is_valid_for, make_context, verify_certificate
from ._files import WatchedFiles, check_path
from ._identity import describe
from ._revocation import Revocations

_CHUNK_BYTES: Final = 64 << 10


class ClientTls:
    """TLS for the clients of a cluster, with files that may be replaced while it is in use.

    Each node has to present a certificate for the host name or IP address at which it is called. If a file has changed,
    the client reads it again when it makes its next connection.

    :param authority: path of one or more CA certificates that the nodes' certificates must be issued by; empty for the
        system's trusted CAs.
    :param certificate, key: paths of the client's own certificate and of its private key, if the nodes ask for one.
    :param crl: path of the certificate revocation lists of these CAs; empty if there are none. The client refuses a
        node whose certificate is revoked.
    :raises ConfigError: if a file cannot be used. Its field is ``authority``, ``certificate``, ``key`` or ``crl``.
    """

    def __init__(self, authority: str = "", certificate: str = "", key: str = "", crl: str = "") -> None:
        check_path("certificate", certificate)
        check_path("crl", crl)
        if bool(certificate) != bool(key):
            raise ConfigError("certificate", certificate, "needs a key, and a key needs a certificate")
        if crl and not authority:
            raise ConfigError("crl", crl, "needs the authority that has signed it")
        authority, certificate, key, crl = map(anchored, (authority, certificate, key, crl))
        self.files = authority, certificate, key, crl
        """The paths of authority, certificate, key and revocation list."""
        self._context = WatchedFiles((authority, certificate, key), self._load)
        self._revocations = Revocations(crl, lambda: read_certificates("authority", authority), [authority])

    def __reduce__(self) -> tuple[type[ClientTls], tuple[str, ...]]:
        return type(self), self.files

    def connect(self, endpoint: IStreamClientEndpoint, host: str, reactor: IReactorTime) -> IStreamClientEndpoint:
        """Return an endpoint for TLS connections through ``endpoint`` to a host.

        :param host: the name or IP address that the other side's certificate must have. Otherwise the connection fails
            with :exc:`HandshakeFailed`.
        :param reactor: for timeouts.
        """
        return TlsEndpoint(lambda: self._create(host), endpoint, reactor)

    def start(self, host: str) -> TlsLayer:
        """Like :meth:`connect`, for one connection without Twisted.

        :meta private:
        """
        return TlsLayer(self._create(host))

    def _create(self, host: str) -> TlsConnection:
        self._context.refresh()
        self._revocations.refresh()
        connection = TlsConnection(self._context.content, host)
        if not is_ip_address(host):
            connection.set_tlsext_host_name(host.encode("idna"))
        return connection

    def _load(self) -> SSL.Context:
        authority, certificate, key, _ = self.files
        context = (
            make_context(read_certificates("certificate", certificate), certificate, key) if key else make_context()
        )
        if authority:
            trust(context.get_cert_store(), read_certificates("authority", authority))
        else:
            context.set_default_verify_paths()
        context.set_verify(SSL.VERIFY_PEER, self._check)
        return context

    def _check(self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
        found = verify_certificate(self._revocations, connection, certificate, error, depth, ok)
        assert isinstance(connection, TlsConnection)
        if depth == 0 and not is_valid_for(found, connection.wanted):
            raise HandshakeFailed(f"the certificate of {describe(found)} is not for {connection.wanted}")
        return True


class TlsLayer:
    """The client's side of a TLS connection, without I/O."""

    def __init__(self, connection: TlsConnection) -> None:
        self.is_established = False
        self.problem = ""
        """Why the connection has failed, as a clause; empty if it has not."""
        self.is_refused = False
        """Whether the other side has refused this side's certificate, and so has read no request."""
        self._connection = connection
        connection.set_connect_state()
        self.decrypt(b"")

    @property
    def is_revoked(self) -> bool:
        """Whether the certificate of the other side was revoked after the handshake."""
        return self._connection.is_revoked

    def encrypt(self, data: bytes) -> bytes:
        """Return what has to be sent: the data, and what the handshake needs."""
        if data:
            self._connection.sendall(data)
        parts = []
        with suppress(SSL.WantReadError):
            while True:
                parts.append(self._connection.bio_read(_CHUNK_BYTES))
        return b"".join(parts)

    def decrypt(self, data: bytes) -> bytes:
        """Take received bytes, and return the data in them. This continues the handshake, and sets :attr:`problem`."""
        parts = []
        try:
            if data:
                self._connection.bio_write(data)
            if not self.is_established:
                self._connection.do_handshake()
                self.is_established = True
            while True:
                parts.append(self._connection.recv(_CHUNK_BYTES))
        except (SSL.WantReadError, SSL.ZeroReturnError):  # the end of the socket follows the second
            pass
        except SSL.Error as error:
            self.problem = tls_reason(error)
            self.is_refused = refuses_certificate(error)
        return b"".join(parts)
