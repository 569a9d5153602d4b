"""The certificate of a listener, its key, and the authority that the other side's certificate has to come from."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import attrs
from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from OpenSSL import SSL, crypto
from service_identity import CertificateError, VerificationError
from service_identity.cryptography import verify_certificate_hostname, verify_certificate_ip_address
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.interfaces import IProtocolFactory, IReactorTime, IStreamClientEndpoint
from twisted.logger import Logger, LogLevel

from ..admission import RefusalLog
from ..errors import ConfigError
from ._chains import (
    first_to_expire,
    handshake_problem,
    is_issued_by,
    read_certificates,
    refusal,
    relevant_authorities,
    trust,
    verified_path,
)
from ._connection import HandshakeFailed, TlsConnection, tls_reason, wrap_endpoint
from ._files import WatchedFiles, read_secret
from ._identity import MEMBER_URI, describe, member_of, speaks_for
from ._listener import TlsListener
from ._revocation import Revocations

__all__ = ["ClientTls", "ListenerTls", "PeerTls"]

_log = Logger("zlayer_consensus.tls")

_Certificates = Sequence[x509.Certificate]

_SOON: Final = timedelta(days=30)
_DAY: Final = timedelta(days=1)
_TLS_1_2_CIPHERS: Final = b"ECDHE+AESGCM:ECDHE+CHACHA20"
"""TLS 1.3 has its own list, all of which are good."""


class ListenerTls:
    """TLS for a listener, with files that may be replaced while it is in use.

    All files are in PEM format. Connections use at least TLS 1.2. Their certificates are checked when they are
    established, and again whenever the revocation list changes. Files are used only if a handshake with them succeeds
    in memory; a certificate that has expired is accepted at first, with a :attr:`warning`.

    :param certificate: path of the certificate, which may be followed by intermediate ones.
    :param key: path of its private key, without a passphrase, and not accessible to all users of the machine.
    :param authority: path of the certificates of one or more authorities. Callers then need a certificate from one of
        them. If it is empty, callers need none.
    :param crl: path of the certificate revocation lists of these authorities; empty if there are none.
    :param with_key: False to read the certificates only, for :meth:`for_callers`. Connections then fail.
    :param now: returns seconds since 1970, to find out what ends soon.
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
        self.certificate = certificate
        self.key = key
        self.authority = authority
        self.crl = crl
        self._with_key = with_key
        self._now = now
        self._refusals = RefusalLog(_log, seconds)
        self._warned: datetime | None = None
        self._files = WatchedFiles((certificate, key, authority), self._load)
        # Each is reloaded by itself: a bad certificate must not delay a revocation, nor a bad list a renewal.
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
    def ends(self) -> datetime:
        """When the certificate expires, or one that it or the callers' certificates depend on, if that is sooner."""
        return self._loaded.ends

    @property
    def valid(self) -> bool:
        """Whether the certificate and its authority are valid now."""
        return not self._loaded.invalid(self._time())

    @property
    def warning(self) -> str:
        """A sentence if the certificate is not valid now, or ends soon; otherwise empty."""
        now, ends = self._time(), self.ends
        if invalid := self._loaded.invalid(now):
            doubt = f"{invalid}: new connections fail"
        elif ends - now < _SOON:
            doubt = f"ends in {(ends - now).days} days, on {ends:%Y-%m-%d}"
        else:
            return ""
        whose = f"{self.certificate}, or its authority,"
        if (first := self._loaded.first_to_expire) != self._loaded.chain[0] and ends - now < _SOON:
            whose = f"{self.certificate} depends on the authority {describe(first)}, which"
        return f"The certificate for {self.callers} in {whose} {doubt}. Replace the file; a restart is not necessary"

    def names(self, host: str) -> bool:
        """Return whether the certificate is valid for a server with this host name or IP address."""
        return _names(self._loaded.chain[0], host)

    def for_callers(self, authority: str, crl: str = "") -> ClientTls:
        """Return the TLS with which programs on this machine call the listener.

        :param authority: path of the authorities to trust if the listener's certificate comes from one of them.
        :param crl: path of their revocation lists.
        """
        if not (authority and is_issued_by(self._loaded.chain, read_certificates("authority", authority))):
            authority = crl = ""
        return (
            ClientTls(authority, self.certificate, self.key, crl) if self.authority else ClientTls(authority, crl=crl)
        )

    def refresh(self) -> str:
        """Take up changed files, and warn if the certificate expires soon. Call this every few seconds.

        New connections use a new certificate. Open connections end if the other side's certificate is now revoked. If
        files cannot be used, or are not valid now, the ones before stay in use.

        :return: :attr:`problem`, which is logged when it changes.
        """
        problem, before = self.problem, self._loaded
        if self._files.refresh(self._check_replacement):
            self._replaced(before)
        if self._revocations.refresh():
            text = "{path} is in force for {callers} from now on; it revokes {count} certificates"
            _log.info(text, path=self.crl, callers=self.callers, count=self.revoked)
        if self.problem not in ("", problem):
            _log.warn("Correct the TLS files for {callers}: {problem}", callers=self.callers, problem=self.problem)
        now = self._time()
        if (self._warned is None or now - self._warned >= _DAY) and (warning := self.warning):
            self._warned = now
            _log.emit(LogLevel.error if self._loaded.invalid(now) else LogLevel.warn, "{warning}", warning=warning)
        return self.problem

    def listen(self, factory: IProtocolFactory, reactor: IReactorTime) -> IProtocolFactory:
        """Return a factory for the listener's port, which puts TLS before the protocols of ``factory``.

        Handshakes and decryption have their own share of the event loop's time and of memory, so that they delay no
        heartbeat. If there are too many handshakes at once, the oldest are ended.
        """
        return TlsListener(lambda: TlsConnection(self._loaded.context), self._log_refusal, factory, reactor)

    def _log_refusal(self, peer: str, what: str, reason: str) -> None:
        """Log a caller whose handshake or connection has failed (A-03)."""
        text = "The TLS {what} with {peer} on the listener for {callers} failed: {reason}"
        self._refusals.tell(text, what=what, peer=peer, callers=self.callers, reason=reason)

    def _check(self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
        """Refuse the other side's certificate with a readable reason. OpenSSL calls this for each one in the chain."""
        _verify(self._revocations, connection, certificate, error, depth, ok)
        return True

    def _load(self) -> _Loaded:
        """Read all files, and try them.

        :raises ConfigError: if a file cannot be used.
        """
        chain = read_certificates("certificate", self.certificate)
        authorities = read_certificates("authority", self.authority) if self.authority else []
        context = _context(chain, self.certificate, self.key) if self._with_key else _context()
        if authorities:
            trust(context.get_cert_store(), authorities)
            context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, self._check)
        path, others = self._dependencies(chain, authorities)
        if self._with_key and (problem := self._handshake_problem(context, path)):
            raise ConfigError("certificate", self.certificate, f"fails in a handshake: {problem}")
        begins = max(each.not_valid_before_utc for each in path)
        return _Loaded(chain, authorities, path, begins, first_to_expire([*path, *others]), context)

    def _dependencies(self, chain: _Certificates, authorities: _Certificates) -> tuple[_Certificates, _Certificates]:
        """Return the path by which callers verify the certificate, and the other certificates that they depend on."""
        # Whom clients trust is not known here, nor which of the authorities has issued their certificates.
        now = self._time()
        path = verified_path(chain, authorities, now) if is_issued_by(chain, authorities) else chain
        return path, relevant_authorities(authorities, now)

    def _handshake_problem(self, context: SSL.Context, path: _Certificates) -> str:
        client = _context()
        trust(client.get_cert_store(), path)
        return handshake_problem(context, client, mutual=False)

    def _check_replacement(self, loaded: _Loaded) -> None:
        now = self._time()
        if (invalid := loaded.invalid(now)) and not self._loaded.invalid(now):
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
        self._warned = None
        _log.info(
            "New connections of {callers} use the certificate in {path} from now on; it ends on {ends:%Y-%m-%d}",
            callers=self.callers,
            path=self.certificate,
            ends=self.ends,
        )

    def _time(self) -> datetime:
        return datetime.fromtimestamp(self._now(), UTC)


class PeerTls(ListenerTls):
    """TLS between members, for both sides. Each of them shows a member's certificate; see :func:`speaks_for`.

    :param certificate, key, authority, crl: as for :class:`ListenerTls`. The certificate is that of this node itself,
        and has to work for both sides. The authority is required.
    """

    callers = "members"

    def __init__(self, certificate: str, key: str, authority: str, crl: str = "", **options: Any) -> None:
        self.name = ""
        """The name of this node in its certificate."""
        super().__init__(certificate, key, authority, crl, **options)
        self.name = member_of(self._loaded.chain[0])

    def connect(self, endpoint: IStreamClientEndpoint, name: str, reactor: IReactorTime) -> IStreamClientEndpoint:
        """Return an endpoint for TLS connections through ``endpoint`` to a member.

        :param name: the member's name in the configuration; empty if any member will do. If another one answers, the
            connection fails with :exc:`HandshakeFailed`, and the other one learns nothing but this node's address.
        """
        return wrap_endpoint(lambda: TlsConnection(self._loaded.context, name), endpoint, reactor)

    def _check(self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
        found = _verify(self._revocations, connection, certificate, error, depth, ok)
        if depth == 0:
            assert isinstance(connection, TlsConnection)
            connection.certified = member_of(found)
            if not connection.certified:
                raise HandshakeFailed(f"the certificate of {describe(found)} is not a member's")
            if not speaks_for(connection.certified, connection.wanted):
                raise HandshakeFailed(f"{describe(found)} answers there, not {connection.wanted}")
        return True

    def _dependencies(self, chain: _Certificates, authorities: _Certificates) -> tuple[_Certificates, _Certificates]:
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

    def _handshake_problem(self, context: SSL.Context, path: _Certificates) -> str:
        return handshake_problem(context, context, mutual=True)

    def _replaced(self, before: _Loaded) -> None:
        super()._replaced(before)
        loaded = self._loaded
        if is_issued_by(loaded.chain, before.authorities) and is_issued_by(before.chain, loaded.authorities):
            return
        # Connections that are open go on, so that a mistake would show only at the next restart of a member.
        _log.warn(
            "{path} has other authorities than before: new connections succeed only with members that have them, too",
            path=self.authority,
        )


class ClientTls:
    """TLS for the clients of a cluster, with files that may be replaced while it is in use.

    Each node has to show a certificate for the host name or IP address at which it is called.

    :param authority: path of the certificates of one or more authorities, from which the nodes' certificates have to
        come; empty for the authorities that the system trusts.
    :param certificate, key: paths of the client's own certificate and of its private key, if the nodes ask for one.
    :param crl: path of the certificate revocation lists of the authorities; empty if there are none.
    :raises ConfigError: if a file cannot be used. Its field is ``authority``, ``certificate``, ``key`` or ``crl``.
    """

    def __init__(self, authority: str = "", certificate: str = "", key: str = "", crl: str = "") -> None:
        if bool(certificate) != bool(key):
            raise ConfigError("certificate", certificate, "needs a key, and a key needs a certificate")
        if crl and not authority:
            raise ConfigError("crl", crl, "needs the authority that has signed it")
        self.files = authority, certificate, key, crl
        """The paths of authority, certificate, key and revocation list."""
        self._context = WatchedFiles((authority, certificate, key), self._load)
        self._revocations = Revocations(crl, lambda: read_certificates("authority", authority), [authority])

    def connect(self, endpoint: IStreamClientEndpoint, host: str, reactor: IReactorTime) -> IStreamClientEndpoint:
        """Return an endpoint for TLS connections through ``endpoint`` to a host.

        :param host: the name or IP address that the other side's certificate must have. Otherwise the connection fails
            with :exc:`HandshakeFailed`.
        """

        def begin() -> TlsConnection:
            self._context.refresh()
            self._revocations.refresh()
            connection = TlsConnection(self._context.content, host)
            if not _is_numeric(host):
                connection.set_tlsext_host_name(host.encode("idna"))
            return connection

        return wrap_endpoint(begin, endpoint, reactor)

    def _load(self) -> SSL.Context:
        authority, certificate, key, _ = self.files
        context = _context(read_certificates("certificate", certificate), certificate, key) if key else _context()
        if authority:
            trust(context.get_cert_store(), read_certificates("authority", authority))
        else:
            context.set_default_verify_paths()
        context.set_verify(SSL.VERIFY_PEER, self._check)
        return context

    def _check(self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
        found = _verify(self._revocations, connection, certificate, error, depth, ok)
        assert isinstance(connection, TlsConnection)
        if depth == 0 and not _names(found, connection.wanted):
            raise HandshakeFailed(f"the certificate of {describe(found)} is not for {connection.wanted}")
        return True


@attrs.frozen
class _Loaded:
    """The content of a listener's files.

    :param path: the certificates by which callers verify the listener's, beginning with that one.
    :param begins: from when on connections succeed.
    :param first_to_expire: of the path, and of the authorities that callers may depend on.
    """

    chain: _Certificates
    authorities: _Certificates
    path: _Certificates
    begins: datetime
    first_to_expire: x509.Certificate
    context: SSL.Context

    @property
    def ends(self) -> datetime:
        """When connections begin to fail."""
        return self.first_to_expire.not_valid_after_utc

    def invalid(self, now: datetime) -> str:
        """Return why connections fail at this time, as a clause; empty if they do not."""
        if now < self.begins:
            return f"is not valid before {self.begins:%Y-%m-%d %H:%M} UTC, if the clock of this machine is right"
        return f"ended on {self.ends:%Y-%m-%d}" if now >= self.ends else ""


def _context(chain: _Certificates = (), certificate_path: str = "", key_path: str = "") -> SSL.Context:
    """Return a context, which shows this chain to the other side if there is one.

    :raises ConfigError: if the key cannot be used, or OpenSSL refuses the chain.
    """
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_min_proto_version(SSL.TLS1_2_VERSION)
    context.set_cipher_list(_TLS_1_2_CIPHERS)
    context.set_options(
        SSL.OP_CIPHER_SERVER_PREFERENCE | SSL.OP_NO_COMPRESSION | SSL.OP_NO_RENEGOTIATION | SSL.OP_NO_TICKET
    )
    # A resumed session would spare the other side the check of its certificate.
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    context.set_mode(SSL.MODE_RELEASE_BUFFERS)
    if chain:
        key = _private_key(key_path, chain[0], certificate_path)
        try:
            context.use_certificate(chain[0])
            for each in chain[1:]:
                context.add_extra_chain_cert(each)
            context.use_privatekey(key)
        except (SSL.Error, TypeError) as error:  # the second for a type of key that cannot sign
            reason = tls_reason(error) if isinstance(error, SSL.Error) else str(error)
            raise ConfigError("certificate", certificate_path, f"is refused by OpenSSL: {reason}") from None
    return context


def _private_key(path: str, certificate: x509.Certificate, certificate_path: str) -> Any:
    data = read_secret("key", path)
    try:
        # Checking an RSA key would hold the event loop for up to half a second. A handshake shows whether it works.
        key = load_pem_private_key(data, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise ConfigError("key", path, "has a passphrase, for which nobody can be asked") from None
    except Exception:  # cryptography has several errors for it, and their texts may quote the file
        raise ConfigError("key", path, "is not a private key in PEM format") from None
    try:
        fits = key.public_key() == certificate.public_key()
    except (ValueError, UnsupportedAlgorithm):
        fits = False
    if not fits:
        name = member_of(certificate)
        rule = (
            f"does not belong to the certificate in {certificate_path}; make a pair with zconsensus certs DIRECTORY "
            f"{name or '--client NAME'}, and copy certificate.pem and key.pem from DIRECTORY/{name or 'NAME'}"
        )
        raise ConfigError("key", path, rule)
    return key


def _verify(
    revocations: Revocations, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int
) -> x509.Certificate:
    """Return a certificate of the other side, unless OpenSSL finds it invalid, or it is revoked.

    :raises HandshakeFailed: then, with a readable reason.
    """
    assert isinstance(connection, TlsConnection)
    try:
        found = certificate.to_cryptography()
        admitted = ok and revocations.admit(connection, found)
    except (ValueError, x509.InvalidVersion):  # OpenSSL is more tolerant, and anybody can send one
        raise HandshakeFailed("it has sent a malformed certificate") from None
    if not admitted:
        raise refusal(found, depth, "is revoked" if ok else error)
    return found


def _names(certificate: x509.Certificate, host: str) -> bool:
    """Return whether a certificate is valid for a server with this host name or IP address."""
    try:
        (verify_certificate_ip_address if _is_numeric(host) else verify_certificate_hostname)(certificate, host)
    except (VerificationError, CertificateError):
        return False
    return True


def _is_numeric(host: str) -> bool:
    return isIPAddress(host) or isIPv6Address(host)
