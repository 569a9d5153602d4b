"""Chains of certificates: which one OpenSSL builds, how long it is valid, and whether a handshake with it succeeds."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.x509.oid import ExtendedKeyUsageOID
from OpenSSL import SSL, crypto

from ._connection import HandshakeFailed, tls_reason
from ._files import not_pem, read_file
from ._identity import describe

_NO_CHECK_TIME: Final = 0x200000
"""OpenSSL's ``X509_V_FLAG_NO_CHECK_TIME``, for which pyOpenSSL has no name."""
_CODES = SSL.X509VerificationCodes
_ERRORS: Final = {value: name for name, value in vars(_CODES).items() if name.startswith("ERR_")}
_VERIFY_REASONS: Final = {
    _CODES.ERR_CERT_HAS_EXPIRED: "has expired",
    _CODES.ERR_CERT_NOT_YET_VALID: "is not valid yet; compare the clocks of both machines",
    _CODES.ERR_UNABLE_TO_GET_ISSUER_CERT_LOCALLY: "comes from an authority that is not trusted here",
    _CODES.ERR_UNABLE_TO_VERIFY_LEAF_SIGNATURE: "comes from an authority that is not trusted here",
    _CODES.ERR_DEPTH_ZERO_SELF_SIGNED_CERT: "is signed by itself, not by an authority that is trusted here",
    _CODES.ERR_SELF_SIGNED_CERT_IN_CHAIN: "is none of those that are trusted here",
    _CODES.ERR_INVALID_PURPOSE: "is not meant for this side of a connection, by its key usage or extended key usage",
}
_FLIGHTS: Final = 3
"""The maximum number of round trips in a handshake."""


def read_certificates(field: str, path: str) -> list[x509.Certificate]:
    """Return the certificates in a PEM file.

    :param field: the setting that names the file, for errors.
    :raises ConfigError: if there is none.
    """
    data = read_file(field, path)
    try:
        return x509.load_pem_x509_certificates(data)
    except (ValueError, x509.InvalidVersion):
        raise not_pem(field, path, data, "has no certificate in PEM format") from None


def trust(store: crypto.X509Store | None, authorities: Iterable[x509.Certificate]) -> None:
    """Add trusted CAs to a store."""
    assert store is not None
    for each in authorities:
        store.add_cert(crypto.X509.from_cryptography(each))
    # Allow trusting an intermediate CA without trusting its issuer.
    store.set_flags(crypto.X509StoreFlags.PARTIAL_CHAIN)


def refusal(certificate: x509.Certificate, depth: int, error: int | str) -> HandshakeFailed:
    """Return the error with which a handshake refuses a certificate.

    :param depth: its position in the chain, from 0.
    :param error: OpenSSL's number for the reason, or a clause.
    """
    if isinstance(error, int):
        error = _VERIFY_REASONS.get(error, f"is not valid (OpenSSL's error {_ERRORS.get(error, error)})")
    return HandshakeFailed(f"the certificate of {'its authority ' if depth else ''}{describe(certificate)} {error}")


def verified_path(
    chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate], now: datetime
) -> list[x509.Certificate]:
    """Return the certificates from the first one of ``chain`` to a CA, as OpenSSL chooses them.

    If OpenSSL would switch to another currently valid path when one of them expires (such as through a renewed
    intermediate certificate), return the path that lasts longest. If no path is valid now, return one regardless of
    dates.

    :raises OpenSSL.crypto.X509StoreContextError: if there is no path at all.
    """
    path = None
    moment = now
    with suppress(crypto.X509StoreContextError, OverflowError):  # a certificate may be valid until the year 9999
        while True:  # each path expires later than the one before
            later = _path(chain, authorities, moment)
            if any(each.not_valid_before_utc > now for each in later):
                break
            moment = first_to_expire(later).not_valid_after_utc + timedelta(seconds=1)
            path = later
    return path or _path(chain, authorities, None)


def peer_path(
    chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate], now: datetime, *, of_server: bool
) -> list[x509.Certificate]:
    """Verify the other side's chain outside of an OpenSSL handshake; return the path from its certificate to a CA.

    :raises HandshakeFailed: if it is not valid now, or not for this side of a connection.
    """
    if not chain:
        raise HandshakeFailed("it has sent no certificate")
    try:
        try:
            path = _path(chain, authorities, now)
        except crypto.X509StoreContextError as error:
            raise refusal(error.certificate.to_cryptography(), error.errors[1], error.errors[0]) from None
        # OpenSSL checks purpose and strength only in a handshake, and pyOpenSSL cannot ask for that here.
        for depth, certificate in enumerate(path):
            if not _has_purpose(certificate, depth, of_server):
                raise refusal(certificate, depth, _CODES.ERR_INVALID_PURPOSE)
            if _is_weak(certificate, is_trusted=depth == len(path) - 1):
                raise refusal(certificate, depth, "has a key or a signature that is too weak")
    except HandshakeFailed:
        raise
    except Exception:  # cryptography parses lazily, and has no common class for its errors
        raise HandshakeFailed("it has sent a malformed certificate") from None
    return path


def _has_purpose(certificate: x509.Certificate, depth: int, of_server: bool) -> bool:
    purpose = ExtendedKeyUsageOID.SERVER_AUTH if of_server else ExtendedKeyUsageOID.CLIENT_AUTH
    for extension in certificate.extensions:
        if isinstance(extension.value, x509.ExtendedKeyUsage) and purpose not in extension.value:
            return False
        if isinstance(extension.value, x509.KeyUsage) and depth == 0 and not extension.value.digital_signature:
            return False
    return True


def _is_weak(certificate: x509.Certificate, *, is_trusted: bool) -> bool:
    """Apply OpenSSL's security level 2, which is 112 bits. The signature of a trusted CA does not matter."""
    key = certificate.public_key()
    digest = None if is_trusted else certificate.signature_hash_algorithm
    least = 224 if isinstance(key, ec.EllipticCurvePublicKey) else 2048
    return getattr(key, "key_size", least) < least or (digest is not None and digest.digest_size < 28)


def is_issued_by(chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate]) -> bool:
    """Return whether a certificate was issued by one of the CAs. It may have expired."""
    try:
        _path(chain, authorities, None)
    except crypto.X509StoreContextError:
        return False
    return True


def _path(
    chain: Sequence[x509.Certificate], authorities: Sequence[x509.Certificate], moment: datetime | None
) -> list[x509.Certificate]:
    store = crypto.X509Store()
    trust(store, authorities)
    if moment is None:
        store.set_flags(_NO_CHECK_TIME)
    else:
        store.set_time(moment)
    own, *intermediates = map(crypto.X509.from_cryptography, chain)
    return [each.to_cryptography() for each in crypto.X509StoreContext(store, own, intermediates).get_verified_chain()]


def first_to_expire(certificates: Iterable[x509.Certificate]) -> x509.Certificate:
    """Return the certificate that expires first."""
    return min(certificates, key=lambda each: each.not_valid_after_utc)


def relevant_authorities(authorities: Iterable[x509.Certificate], now: datetime) -> list[x509.Certificate]:
    """Return the CAs whose expiry matters, leaving out those that have been renewed or have already expired.

    If all have expired, return the one that expired last.
    """
    by_expiry = sorted(authorities, key=lambda each: each.not_valid_after_utc)
    renewed = {each.subject: each for each in by_expiry}
    return [each for each in renewed.values() if each.not_valid_after_utc > now] or by_expiry[-1:]


def handshake_problem(server: SSL.Context, client: SSL.Context, *, mutual: bool) -> str:
    """Try a handshake in memory; return why it fails, or an empty string. Validity dates are ignored.

    :param mutual: whether the server asks for the client's certificate.
    """
    refusals: list[str] = []

    def check(side: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int) -> bool:
        if ok or error in (_CODES.ERR_CERT_HAS_EXPIRED, _CODES.ERR_CERT_NOT_YET_VALID):
            return True
        role = "a server (serverAuth)" if side is calling else "a client (clientAuth)"
        refusals.append(f"as {role}, {refusal(certificate.to_cryptography(), depth, error)}")
        return False

    calling = SSL.Connection(client)
    serving = SSL.Connection(server)
    calling.set_connect_state()
    calling.set_verify(SSL.VERIFY_PEER, check)
    serving.set_accept_state()
    serving.set_verify(SSL.VERIFY_PEER | SSL.VERIFY_FAIL_IF_NO_PEER_CERT if mutual else SSL.VERIFY_NONE, check)
    try:
        for sender, receiver in [(calling, serving), (serving, calling)] * _FLIGHTS:
            with suppress(SSL.WantReadError):
                sender.do_handshake()
            with suppress(SSL.WantReadError):
                receiver.bio_write(sender.bio_read(1 << 20))
        serving.do_handshake()
    except SSL.Error as error:
        return refusals[0] if refusals else tls_reason(error)
    return ""
