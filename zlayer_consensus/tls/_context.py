"""OpenSSL contexts with our settings, and the check of the other side's certificate."""

from __future__ import annotations

from collections.abc import Sequence
from ipaddress import ip_address
from typing import Any, Final

from cryptography import x509
from cryptography.exceptions import UnsupportedAlgorithm
from cryptography.hazmat.primitives.serialization import load_pem_private_key
from OpenSSL import SSL, crypto
from service_identity import CertificateError
from service_identity.hazmat import DNS_ID, DNSPattern
from twisted.internet.abstract import isIPAddress, isIPv6Address

from ..errors import ConfigError
from ._chains import refusal
from ._connection import HandshakeFailed, TlsConnection, tls_reason
from ._files import not_pem, read_secret
from ._identity import alternative_names, member_of
from ._revocation import Revocations

Certificates = Sequence[x509.Certificate]
_TLS_1_2_CIPHERS: Final = b"ECDHE+AESGCM:ECDHE+CHACHA20"
"""TLS 1.3 has its own list, all of which are good."""


def make_context(chain: Certificates = (), certificate_path: str = "", key_path: str = "") -> SSL.Context:
    """Return a context, which presents this chain to the other side if there is one.

    :raises ConfigError: if the key cannot be used, or OpenSSL refuses the chain.
    """
    context = SSL.Context(SSL.TLS_METHOD)
    context.set_min_proto_version(SSL.TLS1_2_VERSION)
    context.set_cipher_list(_TLS_1_2_CIPHERS)
    context.set_options(
        SSL.OP_CIPHER_SERVER_PREFERENCE | SSL.OP_NO_COMPRESSION | SSL.OP_NO_RENEGOTIATION | SSL.OP_NO_TICKET
    )
    # A resumed session would skip the check of the other side's certificate.
    context.set_session_cache_mode(SSL.SESS_CACHE_OFF)
    context.set_mode(SSL.MODE_RELEASE_BUFFERS)
    if chain:
        key = read_private_key(key_path, chain[0], certificate_path)
        try:
            context.use_certificate(chain[0])
            for each in chain[1:]:
                context.add_extra_chain_cert(each)
            context.use_privatekey(key)
        except (SSL.Error, TypeError) as error:  # the second for a type of key that cannot sign
            reason = tls_reason(error) if isinstance(error, SSL.Error) else str(error)
            raise ConfigError("certificate", certificate_path, f"is refused by OpenSSL: {reason}") from None
    return context


def read_private_key(path: str, certificate: x509.Certificate, certificate_path: str) -> Any:
    """Return the private key of a certificate.

    :raises ConfigError: if the file cannot be used, or has another key.
    """
    data = read_secret("key", path)
    try:
        # Checking an RSA key would block the event loop for up to half a second. A handshake shows whether it works.
        key = load_pem_private_key(data, None, unsafe_skip_rsa_key_validation=True)
    except TypeError:
        raise ConfigError("key", path, "has a passphrase, for which nobody can be asked") from None
    except Exception:  # cryptography raises various errors here, whose texts may quote the file
        raise not_pem("key", path, data, "is not a private key in PEM format") from None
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


def verify_certificate(
    revocations: Revocations, connection: SSL.Connection, certificate: crypto.X509, error: int, depth: int, ok: int
) -> x509.Certificate:
    """Return a certificate of the other side, unless OpenSSL finds it invalid, or it is revoked.

    :raises HandshakeFailed: in either case, with a readable reason.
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


def is_valid_for(certificate: x509.Certificate, host: str) -> bool:
    """Return whether a certificate is valid for a server with this host name or IP address.

    Each name counts by itself. The functions of ``service_identity.cryptography`` fail if they cannot read any one name
    of a certificate, such as a URN.
    """
    names = alternative_names(certificate)
    if is_ip_address(host):
        return ip_address(host) in names.get_values_for_type(x509.IPAddress)
    return any(_matches(pattern, host) for pattern in names.get_values_for_type(x509.DNSName))


def _matches(pattern: str, host: str) -> bool:
    try:
        return DNS_ID(host).verify(DNSPattern.from_bytes(pattern.encode()))
    except CertificateError:  # a wildcard that is too wide, for example, is valid for no host
        return False


def is_ip_address(host: str) -> bool:
    """Return whether a host is an IPv4 or IPv6 address, and not a name."""
    return isIPAddress(host) or isIPv6Address(host)
