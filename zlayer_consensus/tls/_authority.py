"""Makes an authority and certificates, for trials and for clusters without an authority of their own."""

from __future__ import annotations

import os
import tempfile
from collections.abc import Iterable, Mapping, Sequence
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import Any, Final, TypeAlias

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import (
    Encoding,
    NoEncryption,
    PrivateFormat,
    load_pem_private_key,
)
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from ..errors import ConfigError
from ._files import read_file
from ._identity import MEMBER_URI, member_of

__all__ = ["Authority"]

CERTIFICATE: Final = "certificate.pem"
KEY: Final = "key.pem"
AUTHORITY: Final = "authority.pem"
YEAR: Final = timedelta(days=365)
_SLOW_CLOCKS: Final = timedelta(hours=1)
"""Certificates are valid from a little earlier on, for machines whose clocks are behind."""
_HERE: Final = ("localhost", "127.0.0.1", "::1")
_Extensions: TypeAlias = list[tuple[x509.ExtensionType, bool]]
"""Each with whether it is critical."""
_MAX_COMMON_NAME = 64
"""From RFC 5280. A name is never cut to this length, since nodes recognise clients by it."""


class Authority:
    """An authority for certificates. It keeps its own certificate and key in ``authority``, a folder of its directory.

    :param directory: is created if it does not exist.
    :param create: whether to make a new authority if there is no such folder.
    :raises ConfigError: if the authority's files cannot be used, or there are none.
    """

    def __init__(self, directory: str, *, create: bool = True) -> None:
        self._directory = directory
        folder = os.path.join(directory, "authority")
        if not os.path.exists(folder):
            if not create:
                rule = "does not exist; name the directory that has the authority of the cluster's certificates"
                raise ConfigError("authority", os.path.abspath(folder), rule)
            key = ec.generate_private_key(ec.SECP256R1())
            # Part of the key's digest in the name tells two authorities apart, for people and for OpenSSL.
            mark = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest[:4].hex()
            subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"zconsensus authority {mark}")])
            certificate = _sign(subject, key, subject, key, 10 * YEAR, _of_authority(key))
            _write(folder, certificate, key)
        try:
            with open(os.path.join(folder, CERTIFICATE), "rb") as file:
                self._certificate = x509.load_pem_x509_certificate(file.read())
            with open(os.path.join(folder, KEY), "rb") as file:
                self._key: Any = load_pem_private_key(file.read(), None)
        except OSError as error:
            raise ConfigError("authority", folder, f"cannot be used: {error.filename}: {error.strerror}") from None
        except (ValueError, TypeError):
            raise ConfigError("authority", folder, "cannot be used: a file in it is damaged") from None

    def issue(
        self, members: Mapping[str, Sequence[str]], clients: Iterable[str] = (), lifetime: timedelta = YEAR
    ) -> list[str]:
        """Make or renew certificates for members and clients; return a folder for each of them, which has its name.

        The folder has everything that the member or client needs: ``certificate.pem``, ``key.pem``, which only its
        owner can read, and the authority's certificate, ``authority.pem``. A new certificate for the key that is there
        replaces the one before in one step, so a node may use the folder meanwhile. Other files stay as they are.

        :param members: for each member's name the host names and IP addresses at which clients reach it. If there are
            none, a renewed certificate keeps those that it has.
        :param clients: names of clients. Their certificates are no member's.
        :param lifetime: how long the certificates are valid, if the authority is valid for so long.
        :raises ConfigError: if a file that is there cannot be used, or belongs to a client instead of a member, or the
            other way round; or if a name has more than 64 bytes. Nothing was made then.
        """
        clients = list(clients)
        for name in (*members, *clients):
            if len(name.encode()) > _MAX_COMMON_NAME:
                raise ConfigError("name", name, f"is too long for a certificate; the limit is {_MAX_COMMON_NAME} bytes")
        made = []
        for name, hosts in members.items():
            present = self._present(name, name)
            made.append((name, _of_member(name, hosts or _hosts(present)), self._key_of(name)))
        for name in clients:
            self._present(name, "")
            made.append((name, [(x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH]), False)], self._key_of(name)))
        return [self._issue(name, lifetime, extensions, key) for name, extensions, key in made]

    def _present(self, name: str, member: str) -> x509.Certificate | None:
        """Return the certificate that is to be renewed, if there is one.

        :param member: the member that it has to belong to; empty for a client's.
        """
        path = os.path.join(self._directory, name, CERTIFICATE)
        if not os.path.exists(path):
            return None
        try:
            present = x509.load_pem_x509_certificate(read_file("certificate", path))
        except ValueError:
            raise ConfigError("certificate", path, "is damaged; delete it, and name the hosts again") from None
        if member_of(present) != member:
            raise ConfigError("name", name, f"belongs to a {'client' if member else 'member'} already; see {path}")
        return present

    def _key_of(self, name: str) -> Any:
        """Return the key that is there, or a new one."""
        path = os.path.join(self._directory, name, KEY)
        if not os.path.exists(path):
            return ec.generate_private_key(ec.SECP256R1())
        try:
            return load_pem_private_key(read_file("key", path), None)
        except (ValueError, TypeError):
            raise ConfigError("key", path, "is damaged; delete it to get a new one") from None

    def _issue(self, name: str, lifetime: timedelta, extensions: _Extensions, key: Any) -> str:
        subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, name)])
        left = self._certificate.not_valid_after_utc - datetime.now(UTC)
        general = [
            (x509.BasicConstraints(ca=False, path_length=None), True),
            (_usage(digital_signature=True), True),
            (x509.AuthorityKeyIdentifier.from_issuer_public_key(self._key.public_key()), False),
        ]
        issuer = self._certificate.subject
        certificate = _sign(subject, key, issuer, self._key, min(lifetime, left), [*general, *extensions])
        folder = os.path.join(self._directory, name)
        _write(folder, certificate, key, self._certificate)
        return folder


def _of_authority(key: ec.EllipticCurvePrivateKey) -> _Extensions:
    return [
        (x509.BasicConstraints(ca=True, path_length=0), True),
        (_usage(key_cert_sign=True, crl_sign=True), True),
        (x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False),
    ]


def _hosts(certificate: x509.Certificate | None) -> list[str]:
    """Return the host names and addresses in a member's certificate."""
    if certificate is None:
        return []
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]


def _of_member(name: str, hosts: Sequence[str]) -> _Extensions:
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(MEMBER_URI + name)]
    for host in dict.fromkeys([*hosts, *_HERE]):
        try:
            names.append(x509.IPAddress(ip_address(host)))
        except ValueError:
            names.append(x509.DNSName(host))
    both = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
    return [(x509.SubjectAlternativeName(names), False), (x509.ExtendedKeyUsage(both), False)]


def _usage(**uses: bool) -> x509.KeyUsage:
    names = (
        "digital_signature",
        "content_commitment",
        "key_encipherment",
        "data_encipherment",
        "key_agreement",
        "key_cert_sign",
        "crl_sign",
        "encipher_only",
        "decipher_only",
    )
    return x509.KeyUsage(**{name: uses.get(name, False) for name in names})


def _sign(
    subject: x509.Name,
    key: ec.EllipticCurvePrivateKey,
    issuer: x509.Name,
    issuer_key: Any,
    lifetime: timedelta,
    extensions: Iterable[tuple[x509.ExtensionType, bool]],
) -> x509.Certificate:
    now = datetime.now(UTC)
    builder = (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(now - _SLOW_CLOCKS)
        .not_valid_after(now + lifetime)
    )
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical)
    return builder.sign(issuer_key, hashes.SHA256())


def _write(
    folder: str,
    certificate: x509.Certificate,
    key: ec.EllipticCurvePrivateKey,
    authority: x509.Certificate | None = None,
) -> None:
    """Write the files of a folder, the certificate last: a node that uses the folder takes it up.

    The key stays as it is if there is one. An authority is added to those that are there, which others may still need.
    """
    os.makedirs(folder, exist_ok=True)
    place = os.path.join(folder, KEY)
    if not os.path.exists(place):
        _replace(place, key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()), 0o600)
    if authority is not None:
        place, added = os.path.join(folder, AUTHORITY), authority.public_bytes(Encoding.PEM)
        known = read_file("authority", place) if os.path.exists(place) else b""
        if added not in known:
            _replace(place, known + added)
    _replace(os.path.join(folder, CERTIFICATE), certificate.public_bytes(Encoding.PEM))


def _replace(path: str, data: bytes, mode: int = 0o644) -> None:
    """Write a file, or replace it in one step."""
    descriptor, temporary = tempfile.mkstemp(".tmp", f"{os.path.basename(path)}.", os.path.dirname(path))
    try:
        with open(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(descriptor)
            os.fchmod(descriptor, mode)
        os.replace(temporary, path)
    except BaseException:
        os.unlink(temporary)
        raise
