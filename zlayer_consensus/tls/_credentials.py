"""The certificate of a listener, its key, and the authority that the other side's certificate has to come from."""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from datetime import UTC, datetime, timedelta
from typing import Any, Final

import attrs
from cryptography import x509
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from OpenSSL import SSL, crypto
from service_identity import CertificateError, VerificationError
from service_identity.cryptography import verify_certificate_hostname, verify_certificate_ip_address
from twisted.internet.abstract import isIPAddress, isIPv6Address
from twisted.internet.interfaces import IProtocolFactory, IReactorTime, IStreamClientEndpoint
from twisted.logger import Logger, LogLevel

from ..admission import RefusalLog
from ..errors import ConfigError
from ._connection import HandshakeFailed, TlsConnection, wrap_endpoint
from ._files import read_file, read_secret, stamp_of
from ._identity import MEMBER_URI, describe, member_of, speaks_for
from ._listener import TlsListener

__all__ = ["ClientTls", "ListenerTls", "PeerTls"]

_log = Logger("zlayer_consensus.tls")

_SOON: Final = timedelta(days=30)
_DAY: Final = timedelta(days=1)
_TLS_1_2_CIPHERS: Final = b"ECDHE+AESGCM:ECDHE+CHACHA20"
"""TLS 1.3 has its own list, all of which are good."""

_CODES = SSL.X509VerificationCodes
_DISTRUST: Final = {
    _CODES.ERR_CERT_HAS_EXPIRED: "has expired",
    _CODES.ERR_CERT_NOT_YET_VALID: "is not valid yet; compare the clocks of both machines",
    _CODES.ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY: "comes from an authority that is not trusted here",
    _CODES.ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE: "comes from an authority that is not trusted here",
    _CODES.ERR_DEPTH_ZERO_SELF_SIGNED_CERT: "is signed by itself, not by an authority that is trusted here",
    _CODES.ERR_SELF_SIGNED_CERT_IN_CHAIN: "is none of those that are trusted here",
    _CODES.ERR_INVALID_PURPOSE: "is not meant for this side of a connection",
}


class ListenerTls:
    """TLS for a listener, with files that may be replaced while it is in use.

    All files are in PEM format. Connections use at least TLS 1.2. Their certificates are checked once, when they are
    established.

    :param certificate: path of the certificate, which may be followed by intermediate ones.
    :param key: path of its private key, without a passphrase, and not accessible to all users of the machine.
    :param authority: path of the certificates of one or more authorities. Callers then need a certificate from one of
        them. If it is empty, callers need none.
    :param with_key: False to read the certificates only, for :meth:`for_callers`. Connections then fail.
    :param now: returns seconds since 1970, to find out what ends soon.
    :param seconds: returns monotonic seconds, to limit the rate of log lines.
    :raises ConfigError: if a file cannot be used. Its field is ``certificate``, ``key`` or ``authority``.
    """

    callers = "clients"
    """Who calls the listener, for log lines."""

    def __init__(
        self,
        certificate: str,
        key: str,
        authority: str = "",
        *,
        with_key: bool = True,
        now: Callable[[], float] = time.time,
        seconds: Callable[[], float] = time.monotonic,
    ) -> None:
        self.certificate = certificate
        self.key = key
        self.authority = authority
        self._with_key = with_key
        self.problem = ""
        """Why the present files are not in use but the ones before; empty if they are."""
        self._now = now
        self._refusals = RefusalLog(_log, seconds)
        self._stamps = self._stamps_now()
        self._doubted: object = None
        """The stamps of files that could not be used when they were last looked at."""
        self._warned: datetime | None = None
        self._loaded = self._load()

    def __repr__(self) -> str:
        return f"{type(self).__name__}({self.certificate!r})"

    @property
    def ends(self) -> datetime:
        """When the certificate ends, or the authority if that is sooner."""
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
        return (
            f"The certificate for {self.callers} in {self.certificate}, or its authority, {doubt}. Replace the file; "
            "a restart is not necessary"
        )

    def names(self, host: str) -> bool:
        """Return whether the certificate is valid for a server with this host name or IP address."""
        return _names(self._loaded.chain[0], host)

    def for_callers(self, authority: str) -> ClientTls:
        """Return the TLS with which programs on this machine call the listener.

        :param authority: path of the authorities to trust if the listener's certificate comes from one of them.
        """
        trusted = authority if _is_issued_by(self._loaded.chain, _certificates("authority", authority)) else ""
        return ClientTls(trusted, self.certificate, self.key) if self.authority else ClientTls(trusted)

    def refresh(self) -> str:
        """Use changed files for new connections, and warn if the certificate ends soon. Call this every few seconds.

        If the files are incomplete, do not fit together or are not valid now, the ones before stay in use.
        """
        stamps = self._stamps_now()
        if stamps != self._stamps or self.problem:
            self._replace(stamps)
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
        return _trusted(certificate, error, depth, ok)

    def _load(self) -> _Loaded:
        """Read all files.

        :raises ConfigError: if a file cannot be used.
        """
        chain = _certificates("certificate", self.certificate)
        authorities = _certificates("authority", self.authority) if self.authority else []
        ends = min(each.not_valid_after_utc for each in chain)
        if authorities:
            ends = min(ends, max(each.not_valid_after_utc for each in authorities))
        begins = max(each.not_valid_before_utc for each in chain)
        if self._with_key:
            context = _context(chain, _private_key(self.key, chain[0], self.certificate))
        else:
            context = _context([], None)
        if authorities:
            store = context.get_cert_store()
            assert store is not None
            _trust(store, authorities)
            context.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT, self._check)
        return _Loaded(chain, authorities, begins, ends, context)

    def _replace(self, stamps: object) -> None:
        now, before = self._time(), self._loaded
        try:
            loaded = self._load()
            invalid = loaded.invalid(now)
            if invalid and not before.invalid(now):
                raise ConfigError("certificate", self.certificate, invalid)
        except ConfigError as error:
            # Files are replaced one after the other, so they get a second look before anybody is told.
            if stamps == self._doubted and self.problem != str(error):
                self.problem = str(error)
                _log.warn(
                    "The new TLS files for {callers} are not used, those before stay in use until a restart: {error}",
                    callers=self.callers,
                    error=error,
                )
            self._doubted = stamps
            return
        self._loaded, self._stamps, self._doubted, self._warned = loaded, stamps, None, None
        self.problem = ""
        _log.info(
            "New connections of {callers} use the certificate in {path} from now on; it ends on {ends:%Y-%m-%d}",
            callers=self.callers,
            path=self.certificate,
            ends=self.ends,
        )

    def _time(self) -> datetime:
        return datetime.fromtimestamp(self._now(), UTC)

    def _stamps_now(self) -> object:
        """Return what changes whenever one of the files does."""
        return [stamp_of(path) for path in (self.certificate, self.key, self.authority) if path]


class PeerTls(ListenerTls):
    """TLS between members, for both sides. Each of them shows a member's certificate; see :func:`speaks_for`.

    :param certificate, key, authority: as for :class:`ListenerTls`. The certificate is that of this node itself, and
        the authority is required.
    """

    callers = "members"

    def __init__(self, certificate: str, key: str, authority: str, **options: Any) -> None:
        self.name = ""
        """The name of this node in its certificate."""
        super().__init__(certificate, key, authority, **options)
        self.name = member_of(self._loaded.chain[0])

    def connect(self, endpoint: IStreamClientEndpoint, name: str, reactor: IReactorTime) -> IStreamClientEndpoint:
        """Return an endpoint for TLS connections through ``endpoint`` to a member.

        :param name: the member's name in the configuration; empty if any member will do. If another one answers, the
            connection fails with :exc:`HandshakeFailed`, and the other one learns nothing but this node's address.
        """
        return wrap_endpoint(lambda: TlsConnection(self._loaded.context, name), endpoint, reactor)

    def _check(self, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
        super()._check(connection, certificate, error, depth, ok)
        if depth == 0:
            assert isinstance(connection, TlsConnection)
            found = certificate.to_cryptography()
            connection.certified = member_of(found)
            if not connection.certified:
                raise HandshakeFailed(f"the certificate of {describe(found)} is not a member's")
            if not speaks_for(connection.certified, connection.wanted):
                raise HandshakeFailed(f"{describe(found)} answers there, not {connection.wanted}")
        return True

    def _load(self) -> _Loaded:
        loaded = super()._load()
        name = member_of(loaded.chain[0])
        if not name:
            rule = f"is not a member's: it needs the URI {MEMBER_URI}NAME as a subject alternative name"
            raise ConfigError("certificate", self.certificate, rule)
        if self.name not in ("", name):
            raise ConfigError("certificate", self.certificate, f"belongs to {name}, and this node is {self.name}")
        if not _is_issued_by(loaded.chain, loaded.authorities):
            rule = f"comes from none of the authorities in {self.authority}, so that other members would refuse it"
            raise ConfigError("certificate", self.certificate, rule)
        return loaded

    def _replace(self, stamps: object) -> None:
        before = self._loaded
        super()._replace(stamps)
        loaded = self._loaded
        if _is_issued_by(loaded.chain, before.authorities) and _is_issued_by(before.chain, loaded.authorities):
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
    :raises ConfigError: if a file cannot be used. Its field is ``authority``, ``certificate`` or ``key``.
    """

    def __init__(self, authority: str = "", certificate: str = "", key: str = "") -> None:
        if bool(certificate) != bool(key):
            raise ConfigError("certificate", certificate, "needs a key, and a key needs a certificate")
        self.files = authority, certificate, key
        """The paths of authority, certificate and key."""
        self._stamps = self._stamps_now()
        self._context = self._load()

    def connect(self, endpoint: IStreamClientEndpoint, host: str, reactor: IReactorTime) -> IStreamClientEndpoint:
        """Return an endpoint for TLS connections through ``endpoint`` to a host.

        :param host: the name or IP address that the other side's certificate must have. Otherwise the connection fails
            with :exc:`HandshakeFailed`.
        """

        def begin() -> TlsConnection:
            self._refresh()
            connection = TlsConnection(self._context, host)
            if not _is_numeric(host):
                connection.set_tlsext_host_name(host.encode("idna"))
            return connection

        return wrap_endpoint(begin, endpoint, reactor)

    def _refresh(self) -> None:
        """Read files that have changed. If they cannot be used, those before stay in use."""
        stamps = self._stamps_now()
        if stamps != self._stamps:
            try:
                self._context = self._load()
            except ConfigError:
                return  # files are replaced one after the other; the next connection looks again
            self._stamps = stamps

    def _stamps_now(self) -> object:
        return [stamp_of(path) for path in self.files if path]

    def _load(self) -> SSL.Context:
        authority, certificate, key = self.files
        chain = _certificates("certificate", certificate) if certificate else []
        context = _context(chain, _private_key(key, chain[0], certificate) if chain else None)
        if authority:
            store = context.get_cert_store()
            assert store is not None
            _trust(store, _certificates("authority", authority))
        else:
            context.set_default_verify_paths()
        context.set_verify(SSL.VERIFY_PEER, self._check)
        return context

    @staticmethod
    def _check(connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
        _trusted(certificate, error, depth, ok)
        assert isinstance(connection, TlsConnection)
        if depth == 0 and not _names(found := certificate.to_cryptography(), connection.wanted):
            raise HandshakeFailed(f"the certificate of {describe(found)} is not for {connection.wanted}")
        return True


@attrs.frozen
class _Loaded:
    """The content of the files."""

    chain: list[x509.Certificate]
    authorities: list[x509.Certificate]
    begins: datetime
    ends: datetime
    context: SSL.Context

    def invalid(self, now: datetime) -> str:
        """Return why nobody accepts the certificate at this time, as a clause; empty if it is valid."""
        if now < self.begins:
            return f"is not valid before {self.begins:%Y-%m-%d %H:%M} UTC, if the clock of this machine is right"
        return f"ended on {self.ends:%Y-%m-%d}" if now >= self.ends else ""


def _context(chain: Sequence[x509.Certificate], key: Any) -> SSL.Context:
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
        context.use_certificate(chain[0])
        for each in chain[1:]:
            context.add_extra_chain_cert(each)
        context.use_privatekey(key)
    return context


def _private_key(path: str, certificate: x509.Certificate, certificate_path: str) -> Any:
    data = read_secret("key", path)
    try:
        key = load_pem_private_key(data, None)
    except TypeError:
        raise ConfigError("key", path, "has a passphrase, for which nobody can be asked") from None
    except Exception:  # cryptography has several errors for it, and their texts may quote the file
        raise ConfigError("key", path, "is not a private key in PEM format") from None
    if key.public_key() != certificate.public_key():
        name = member_of(certificate)
        rule = (
            f"does not belong to the certificate in {certificate_path}; make a pair with zconsensus certs DIRECTORY "
            f"{name or '--client NAME'}, and copy certificate.pem and key.pem from DIRECTORY/{name or 'NAME'}"
        )
        raise ConfigError("key", path, rule)
    return key


def _trusted(certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
    """Refuse a certificate that OpenSSL finds invalid, with a readable reason."""
    if not ok:
        reason = _DISTRUST.get(error, f"is not valid (OpenSSL's error {error})")
        whose = f"{'its authority ' if depth else ''}{describe(certificate.to_cryptography())}"
        raise HandshakeFailed(f"the certificate of {whose} {reason}")
    return True


def _names(certificate: x509.Certificate, host: str) -> bool:
    """Return whether a certificate is valid for a server with this host name or IP address."""
    try:
        (verify_certificate_ip_address if _is_numeric(host) else verify_certificate_hostname)(certificate, host)
    except (VerificationError, CertificateError):
        return False
    return True


def _is_numeric(host: str) -> bool:
    return isIPAddress(host) or isIPv6Address(host)


def _trust(store: crypto.X509Store, authorities: Sequence[x509.Certificate]) -> None:
    for each in authorities:
        store.add_cert(crypto.X509.from_cryptography(each))
    # An authority may itself have been certified by another one, which need not be trusted.
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)


def _is_issued_by(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]) -> bool:
    """Return whether a certificate comes from one of the authorities. It may have ended: that is said elsewhere."""
    for at, certificate in enumerate(chain):
        if any(_signed(certificate, each) for each in authorities):
            return True
        if at + 1 == len(chain) or not _signed(certificate, chain[at + 1]):
            return False
    return False


def _signed(certificate: x509.Certificate, issuer: x509.Certificate) -> bool:
    try:
        certificate.verify_directly_issued_by(issuer)
    except Exception:  # another name, key or signature; each has its own type
        return False
    return True


def _certificates(field: str, path: str) -> list[x509.Certificate]:
    try:
        return x509.load_pem_x509_certificates(read_file(field, path))
    except ValueError:
        raise ConfigError(field, path, "has no certificate in PEM format") from None
