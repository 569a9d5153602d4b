"""The TLS files of a listener: its certificate, its key, and the CA that issues the other side's certificate."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import attrs
from cryptography import x509
from OpenSSL import SSL, crypto
from twisted.internet.interfaces import IProtocolFactory, IReactorTime, IStreamClientEndpoint
from twisted.logger import Logger

from .._access.admission import RefusalLog, abort_all
from .._util.variables import anchored
from ..errors import ConfigError
from ._chains import (
    first_to_expire,
    handshake_problem,
    is_issued_by,
    peer_path,
    read_certificates,
    refusal,
    relevant_authorities,
    trust,
    verified_path,
)
from ._client import ClientTls
from ._connection import HandshakeFailed, TlsConnection, TlsEndpoint
from ._context import Certificates, is_valid_for, make_context, read_private_key, verify_certificate
from ._files import WatchedFiles
from ._identity import MEMBER_URI, describe, member_of, speaks_for
from ._listener import TlsListener
from ._revocation import Connection, Revocations

_log = Logger("zlayer_consensus.tls")

_EXPIRY_WARNING: Final = timedelta(days=30)


class ListenerTls:
    """TLS for a listener, with files that may be replaced while it is in use.

    All files are in PEM format. Connections use at least TLS 1.2. Callers' certificates are checked in the handshake,
    and again whenever the revocation list changes. Files are accepted only if an in-memory handshake with them
    succeeds. An expired certificate is accepted on the initial load, with a :attr:`warning`.

    :param certificate: path of the certificate, which may be followed by intermediate ones.
    :param key: path of its private key, without a passphrase, and not accessible to all users of the machine.
    :param authority: path of one or more CA certificates. Callers then need a certificate issued by one of them. If
        empty, callers need no certificate.
    :param crl: path of the certificate revocation lists of these CAs; empty if there are none.
    :param with_key: False to read the certificates only, for :meth:`for_callers`. Connections then fail.
    :param now: returns seconds since 1970, for expiry checks.
    :param seconds: returns monotonic seconds, to limit the rate of log lines.
    :raises ConfigError: if a file cannot be used. Its field is ``certificate``, ``key``, ``authority`` or ``crl``.
    """

    callers = "clients"
    """Who calls the listener, for log lines."""

    def __init__(
        self,
        certificate: str,
        key: str,
        authority: str = "",
        crl: str = "",
        *,
        with_key: bool = True,
        now: Callable[[], float] = time.time,
        seconds: Callable[[], float] = time.monotonic,
    ) -> None:
        if crl and not authority:
            raise ConfigError("crl", crl, "needs an authority; without one, nobody is asked for a certificate")
        authority, certificate, key, crl = map(anchored, (authority, certificate, key, crl))
        self.certificate = certificate
        self.key = key
        self.authority = authority
        self.crl = crl
        self._with_key = with_key
        self._now = now
        self._reactor: IReactorTime | None = None
        self._refusals = RefusalLog(_log, seconds)
        self._files = WatchedFiles((certificate, key, authority), self._load)
        # Reloaded separately: a bad certificate must not delay a revocation, nor a bad list a renewal.
        self._revocations = Revocations(
            crl, lambda: [*self._loaded.authorities, *self._loaded.chain[1:]], (certificate, authority)
        )
        if with_key:
            self._refuse_revoked(self._loaded)

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.certificate!r})"

    @property
    def _loaded(self) -> _Loaded:
        return self._files.content

    @property
    def problem(self) -> str:
        """What is wrong with the files: new ones cannot be used, or the certificate in use is revoked; or empty."""
        problems = [f"the certificate in use is revoked by {self.crl}"] if self._is_revoked(self._loaded) else []
        if unusable := "; ".join(filter(None, (self._files.problem, self._revocations.problem))):
            problems.append(f"{unusable}. Such files are not used; those before stay in use until a restart")
        return "; ".join(problems)

    @property
    def revoked(self) -> int | None:
        """How many certificates the revocation list in use has; None without a list."""
        return self._revocations.count if self.crl else None

    @property
    def expires(self) -> datetime:
        """The earliest expiry among the certificate, its chain, and the CAs of the callers' certificates."""
        return self._loaded.expires

    @property
    def valid(self) -> bool:
        """Whether the certificate and its CA are valid now.

        :meta private:
        """
        return not self._loaded.invalid(self._time())

    @property
    def warning(self) -> str:
        """A sentence if the certificate is not valid now, or expires soon; otherwise empty."""
        now = self._time()
        expires = self.expires
        if invalid := self._loaded.invalid(now):
            problem = f"{invalid}: new connections fail"
        elif expires - now < _EXPIRY_WARNING:
            problem = f"expires in {(expires - now).days} days, on {expires:%Y-%m-%d}"
        else:
            return ""
        whose = f"{self.certificate}, or its authority,"
        first = self._loaded.first_to_expire
        if first != self._loaded.chain[0] and expires - now < _EXPIRY_WARNING:
            whose = f"{self.certificate} depends on the authority {describe(first)}, which"
        return f"The certificate for {self.callers} in {whose} {problem}. Replace the file; a restart is not necessary"

    def names(self, host: str) -> bool:
        """Return whether the certificate is valid for a server with this host name or IP address.

        :meta private:
        """
        return is_valid_for(self._loaded.chain[0], host)

    def for_callers(self, authority: str, crl: str = "") -> ClientTls:
        """Return the TLS with which programs on this machine call the listener.

        :param authority: path of CA certificates, which are used only if one of them issued the listener's certificate.
        :param crl: path of their revocation lists.

        :meta private:
        """
        if not (authority and is_issued_by(self._loaded.chain, read_certificates("authority", authority))):
            authority = crl = ""
        return (
            ClientTls(authority, self.certificate, self.key, crl) if self.authority else ClientTls(authority, crl=crl)
        )

    def refresh(self) -> str:
        """Reload changed files. Call this every few seconds.

        New connections use a new certificate. Open connections are aborted if the other side's certificate is now
        revoked. If the new files are unusable or not currently valid, the previous ones stay in use.

        :return: :attr:`problem`.
        """
        before = self._loaded
        if self._files.refresh(self._check_replacement):
            self._replaced(before)
        if self._revocations.refresh(self._abort_revoked):
            text = "{path} is in force for {callers} from now on; it revokes {count} certificates"
            _log.info(text, path=self.crl, callers=self.callers, count=self.revoked)
        return self.problem

    def _abort_revoked(self, connections: Sequence[Connection]) -> None:
        """Abort TLS connections over several turns of the event loop. They pass no more data while they wait."""
        later: list[TlsConnection] = []
        for connection in connections:
            if self._reactor is not None and isinstance(connection, TlsConnection):
                connection.is_revoked = True
                later.append(connection)
            else:
                connection.abort()
        _ = abort_all(self._reactor, later, TlsConnection.abort)

    def listen(self, factory: IProtocolFactory, reactor: IReactorTime) -> IProtocolFactory:
        """Return a factory for the listener's port, which wraps the protocols of ``factory`` in TLS.

        Handshakes and decryption have their own share of the event loop's time and of memory, so that they delay no
        heartbeat. If there are too many handshakes at once, the oldest are aborted.

        :param reactor: for timeouts.
        """
        self._reactor = reactor
        return TlsListener(lambda: TlsConnection(self._loaded.context), self._log_refusal, factory, reactor)

    def _log_refusal(self, peer: str, what: str, reason: str) -> None:
        """Log a caller whose handshake or connection has failed (A-03)."""
        text = "The TLS {what} with {peer} on the listener for {callers} failed: {reason}"
        self._refusals.log(text, what=what, peer=peer, callers=self.callers, reason=reason)

    def _check(self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
        """Refuse the other side's certificate with a readable reason. OpenSSL calls this for each one in the chain."""
        verify_certificate(self._revocations, connection, certificate, error, depth, ok)
        return True

    def _load(self) -> _Loaded:
        """Read all files, and test them with a handshake.

        :raises ConfigError: if a file cannot be used.
        """
        chain = read_certificates("certificate", self.certificate)
        authorities = read_certificates("authority", self.authority) if self.authority else []
        context = make_context(chain, self.certificate, self.key) if self._with_key else make_context()
        context.set_alpn_select_callback(_choose_protocol)
        if authorities:
            trust(context.get_cert_store(), authorities)
            context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, self._check)
        path, others = self._dependencies(chain, authorities)
        if self._with_key:
            problem = self._handshake_problem(context, path)
            if problem:
                raise ConfigError("certificate", self.certificate, f"fails in a handshake: {problem}")
        valid_from = max(each.not_valid_before_utc for each in path)
        key = read_private_key(self.key, chain[0], self.certificate) if self._with_key else None
        return _Loaded(chain, authorities, path, valid_from, first_to_expire([*path, *others]), context, key)

    def _dependencies(self, chain: Certificates, authorities: Certificates) -> tuple[Certificates, Certificates]:
        """Return the path by which callers verify the certificate, and the other certificates that they depend on."""
        # We know neither which CAs the clients trust, nor which of ours issued their certificates.
        now = self._time()
        path = verified_path(chain, authorities, now) if is_issued_by(chain, authorities) else chain
        return path, relevant_authorities(authorities, now)

    def _handshake_problem(self, context: SSL.Context, path: Certificates) -> str:
        client = make_context()
        trust(client.get_cert_store(), path)
        return handshake_problem(context, client, mutual=False)

    def _check_replacement(self, loaded: _Loaded) -> None:
        now = self._time()
        invalid = loaded.invalid(now)
        if invalid and not self._loaded.invalid(now):
            raise ConfigError("certificate", self.certificate, f"it, or an authority that it depends on, {invalid}")
        self._refuse_revoked(loaded)

    def _refuse_revoked(self, loaded: _Loaded) -> None:
        if self._is_revoked(loaded):
            raise ConfigError(
                "certificate", self.certificate, f"is revoked by {self.crl}; get a new one, with a new key"
            )

    def _is_revoked(self, loaded: _Loaded) -> bool:
        return any(map(self._revocations.revokes, loaded.path))

    def _replaced(self, before: _Loaded) -> None:
        _log.info(
            "New connections of {callers} use the certificate in {path} from now on; it expires on {expires:%Y-%m-%d}",
            callers=self.callers,
            path=self.certificate,
            expires=self.expires,
        )

    def _time(self) -> datetime:
        return datetime.fromtimestamp(self._now(), UTC)


class PeerTls(ListenerTls):
    """TLS between members, for both sides. Each side presents a member's certificate, which has its name.

    The files are in PEM format, and may be replaced while they are in use. Connections use at least TLS 1.2.

    :param certificate: path of this node's certificate, which has to work for both sides. Intermediate ones may follow.
    :param key: path of its private key, without a passphrase, and not accessible to all users of the machine.
    :param authority: path of one or more CA certificates, which have issued those of the members.
    :param crl: path of the certificate revocation lists of these CAs; empty if there are none.
    :param options: private; for the toolkit's own use.
    :raises ConfigError: if a file cannot be used. Its field is the name of the parameter.
    """

    callers = "members"

    def __init__(self, certificate: str, key: str, authority: str, crl: str = "", **options: Any) -> None:
        self.name = ""
        """The name of this node in its certificate."""
        super().__init__(certificate, key, authority, crl, **options)
        self.name = member_of(self._loaded.chain[0])

    def connect(self, endpoint: IStreamClientEndpoint, name: str, reactor: IReactorTime) -> IStreamClientEndpoint:
        """Return an endpoint for TLS connections through ``endpoint`` to a member.

        :param name: the member's name in the configuration; empty if any member will do. If another member responds,
            the connection fails with :exc:`HandshakeFailed`, and the other one learns nothing but this node's address.
        :param reactor: for timeouts.
        """
        return TlsEndpoint(lambda: TlsConnection(self._loaded.context, name), endpoint, reactor)

    @property
    def credentials(self) -> tuple[Certificates, Any]:
        """The current certificate with its intermediate ones, and its private key, for a transport with its own TLS.

        :meta private:
        """
        return self._loaded.chain, self._loaded.key

    def verify(self, connection: Connection, chain: Certificates, wanted: str, *, of_server: bool) -> str:
        """Check the other side's certificates for a transport with its own TLS, and return the member's name.

        The transport must have checked that the other side has the key of the first one.

        :param connection: its ``abort()`` is called if one of the certificates is revoked later.
        :param chain: the certificates that the other side has presented.
        :param wanted: the member that must be at the other end; empty for any member.
        :param of_server: whether the other side is the server.
        :raises HandshakeFailed: if a connection over TCP would be refused.

        :meta private:
        """
        path = peer_path(chain, self._loaded.authorities, self._time(), of_server=of_server)
        for depth, certificate in enumerate(path):
            if not self._revocations.admit(connection, certificate):
                raise refusal(certificate, depth, "is revoked")
        return _member(path[0], wanted)

    def _check(self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
        found = verify_certificate(self._revocations, connection, certificate, error, depth, ok)
        if depth == 0:
            assert isinstance(connection, TlsConnection)
            connection.certified = _member(found, connection.wanted)
        return True

    def _dependencies(self, chain: Certificates, authorities: Certificates) -> tuple[Certificates, Certificates]:
        """Verify the certificate as the other members will. Each of them watches the expiry of its own path."""
        name = member_of(chain[0])
        if not name:
            rule = f"is not a member's: it needs the URI {MEMBER_URI}NAME as a subject alternative name"
            raise ConfigError("certificate", self.certificate, rule)
        if self.name not in ("", name):
            raise ConfigError("certificate", self.certificate, f"belongs to {name}, and this node is {self.name}")
        try:
            return verified_path(chain, authorities, self._time()), []
        except crypto.X509StoreContextError as error:
            rule = f"is not valid for the authorities in {self.authority}, so other members would refuse it: {error}"
            raise ConfigError("certificate", self.certificate, rule) from None

    def _handshake_problem(self, context: SSL.Context, path: Certificates) -> str:
        return handshake_problem(context, context, mutual=True)

    def _replaced(self, before: _Loaded) -> None:
        super()._replaced(before)
        loaded = self._loaded
        if is_issued_by(loaded.chain, before.authorities) and is_issued_by(before.chain, loaded.authorities):
            return
        # Open connections keep working, so without this warning a mistake would only show at the next restart.
        _log.warn(
            "{path} has other authorities than before: new connections succeed only with members that have them, too",
            path=self.authority,
        )


def _choose_protocol(_connection: SSL.Connection, offered: list[bytes]) -> Any:
    """Choose HTTP/2 only for clients that offer nothing else, as those of gRPC do. It serves no other requests."""
    return next((each for each in (b"http/1.1", b"h2") if each in offered), SSL.NO_OVERLAPPING_PROTOCOLS)


def _member(certificate: x509.Certificate, wanted: str) -> str:
    """Return the member that a verified certificate belongs to.

    :raises HandshakeFailed: if there is none, or not the wanted one.
    """
    name = member_of(certificate)
    if not name:
        raise HandshakeFailed(f"the certificate of {describe(certificate)} is not a member's")
    if not speaks_for(name, wanted):
        raise HandshakeFailed(f"{describe(certificate)} responds there, not {wanted}")
    return name


@attrs.frozen
class _Loaded:
    """The content of a listener's files.

    :param path: the certificates by which callers verify the listener's, starting with that one.
    :param valid_from: the time from which connections succeed.
    :param first_to_expire: the certificate that expires first, among the path and the CAs that callers may depend on.
    """

    chain: Certificates
    authorities: Certificates
    path: Certificates
    valid_from: datetime
    first_to_expire: x509.Certificate
    context: SSL.Context
    key: Any = attrs.field(repr=False)

    @property
    def expires(self) -> datetime:
        """When connections start to fail."""
        return self.first_to_expire.not_valid_after_utc

    def invalid(self, now: datetime) -> str:
        """Return why connections fail at this time, as a clause; empty if they do not."""
        if now < self.valid_from:
            return f"is not valid before {self.valid_from:%Y-%m-%d %H:%M} UTC, if the clock of this machine is right"
        return f"expired on {self.expires:%Y-%m-%d}" if now >= self.expires else ""
