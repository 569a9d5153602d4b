"""Creates a certificate authority (CA) and certificates, for trials and for clusters that have no CA."""

from __future__ import annotations

import os
import stat
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from datetime import UTC, datetime, timedelta
from ipaddress import ip_address
from typing import Any, Final, TypeAlias

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, load_pem_private_key
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from .._util.sync import replace_file
from ..errors import ConfigError
from ._chains import read_certificates
from ._files import read_file
from ._identity import MEMBER_URI, member_of
from ._revocation import read_lists

CERTIFICATE: Final = "certificate.pem"
KEY: Final = "key.pem"
AUTHORITY: Final = "authority.pem"
CRL: Final = "crl.pem"
_ISSUED: Final = "issued"
"""The folder in which the CA keeps a copy of each certificate, so that it can revoke it later."""
LIFETIME: Final = timedelta(days=3650)
"""Of a CA, and by default of its certificates. A forgotten renewal stops a cluster, and a stolen key can be revoked."""
_BACKDATE: Final = timedelta(hours=1)
"""Certificates are backdated by this much, for machines whose clocks are behind."""
_LOCAL_HOSTS: Final = ("localhost", "127.0.0.1", "::1")
_Extensions: TypeAlias = list[tuple[x509.ExtensionType, bool]]
"""Pairs of an extension and whether it is critical."""
_MAX_COMMON_NAME = 64
"""From RFC 5280. A name is never truncated to this length, since nodes recognise clients by it."""


class CertificateAuthority:
    """A certificate authority (CA), stored in the subfolder ``authority`` of its directory.

    That folder holds the CA's certificate and key, its revocation list, and a copy of each issued certificate.

    :param directory: is created if it does not exist.
    :param create: whether to create a new CA if there is no such folder.
    :raises ConfigError: if the CA's files are missing or unusable, or the CA has expired.
    """

    def __init__(self, directory: str, *, create: bool = True) -> None:
        self._directory = directory
        folder = self._folder = os.path.join(directory, "authority")
        if not os.path.exists(folder):
            if not create:
                rule = "does not exist; name the directory that has the authority of the cluster's certificates"
                raise ConfigError("authority", os.path.abspath(folder), rule)
            key = ec.generate_private_key(ec.SECP256R1())
            # A prefix of the key's digest in the name distinguishes two CAs, for people and for OpenSSL.
            mark = x509.SubjectKeyIdentifier.from_public_key(key.public_key()).digest[:4].hex()
            subject = x509.Name([x509.NameAttribute(NameOID.COMMON_NAME, f"zconsensus authority {mark}")])
            certificate = _sign(subject, key, subject, key, LIFETIME, _of_authority(key))
            os.makedirs(os.path.join(folder, _ISSUED))
            replace_file(os.path.join(folder, CRL), _sign_list(certificate, key, []).public_bytes(Encoding.PEM))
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
        if (expiry := self._certificate.not_valid_after_utc) <= datetime.now(UTC):
            rule = f"expired on {expiry:%Y-%m-%d}; move this folder away, and name all nodes again to get a new one"
            raise ConfigError("authority", folder, rule)
        self._revoked = read_lists(os.path.join(folder, CRL))[0]

    def issue(
        self, members: Mapping[str, Sequence[str]], clients: Iterable[str] = (), lifetime: timedelta = LIFETIME
    ) -> list[str]:
        """Create or renew certificates for members and clients; return their folders, which are named after them.

        Each folder has everything that the member or client needs: ``certificate.pem``, ``key.pem`` (readable only by
        its owner), the CA certificate ``authority.pem``, and the revocation list ``crl.pem``. Renewal keeps the
        existing key and replaces the certificate atomically, so a running node may be using the folder. A revoked key
        is replaced. Other files are left unchanged.

        :param members: for each member's name the host names and IP addresses at which clients reach it. If there are
            none, a renewed certificate keeps those that it has.
        :param clients: names of clients. Their certificates cannot be used as member certificates.
        :param lifetime: how long the certificates are valid, but no longer than the CA.
        :raises ConfigError: if an existing file is unusable, an existing certificate belongs to a client instead of a
            member or vice versa, or a name is longer than 64 bytes. Nothing is created in that case.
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

    def revoke(self, names: Iterable[str], lifetime: timedelta = LIFETIME) -> list[str]:
        """Revoke all certificates that were issued for these members or clients, and all others with the same keys.

        ``crl.pem`` is updated in all folders. Each name that has lost its certificate gets a new key and certificate,
        if its folder still exists.

        :param lifetime: of the new certificates.
        :return: the folders with a new key.
        :raises ConfigError: if this CA has never issued a certificate for one of the names. Nothing is changed in that
            case.
        """
        issued = self._issued()
        names = set(names)
        for name in names - set(map(_name_in, issued)):
            raise ConfigError("name", name, f"has never had a certificate from the authority in {self._folder}")
        keys = [each.public_key() for each in issued if _name_in(each) in names]
        revoked = [each for each in issued if each.public_key() in keys]
        now = datetime.now(UTC)
        entries = list(self._revoked) + [
            x509.RevokedCertificateBuilder().serial_number(each.serial_number).revocation_date(now).build()
            for each in revoked
            if not self._is_revoked(each)
        ]
        self._revoked = _sign_list(self._certificate, self._key, entries)
        replace_file(os.path.join(self._folder, CRL), self._revoked.public_bytes(Encoding.PEM))
        in_use = {name for name in map(_name_in, issued) if os.path.exists(self._path(name, CERTIFICATE))}
        for name in in_use:
            self._copy_list(name)
        is_member = {_name_in(each): bool(member_of(each)) for each in revoked if _name_in(each) in in_use}
        members: dict[str, list[str]] = {name: [] for name in sorted(is_member) if is_member[name]}
        return self.issue(members, sorted(is_member.keys() - members), lifetime)

    def _path(self, name: str, file: str) -> str:
        return os.path.join(self._directory, name, file)

    def _issued(self) -> list[x509.Certificate]:
        """Return all certificates that this CA has issued, oldest first."""
        folder = os.path.join(self._folder, _ISSUED)
        paths = [os.path.join(folder, file) for file in os.listdir(folder) if file.endswith(".pem")]
        return sorted(
            (read_certificates("authority", path)[0] for path in paths), key=lambda each: each.not_valid_before_utc
        )

    def _is_revoked(self, certificate: x509.Certificate) -> bool:
        return self._revoked.get_revoked_certificate_by_serial_number(certificate.serial_number) is not None

    def _copy_list(self, name: str) -> None:
        """Copy the revocation list into a folder, keeping the lists of other CAs."""
        path = self._path(name, CRL)
        present = read_lists(path) if os.path.exists(path) else []
        if self._revoked not in present:
            lists = [*(each for each in present if each.issuer != self._revoked.issuer), self._revoked]
            replace_file(path, b"".join(each.public_bytes(Encoding.PEM) for each in lists))

    def _present(self, name: str, member: str) -> x509.Certificate | None:
        """Return the certificate that is to be renewed, if there is one.

        :param member: the member that it has to belong to; empty for a client's.
        """
        path = self._path(name, CERTIFICATE)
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
        """Return the existing key, or a new one if there is none or it was revoked."""
        path = self._path(name, KEY)
        if os.path.exists(path):
            try:
                key = load_pem_private_key(read_file("key", path), None)
            except (ValueError, TypeError):
                raise ConfigError("key", path, "is damaged; delete it to get a new one") from None
            revoked = filter(self._is_revoked, self._issued()) if len(self._revoked) else ()
            if all(each.public_key() != key.public_key() for each in revoked):
                return key
        return ec.generate_private_key(ec.SECP256R1())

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
        # Write the CA's copy first: a certificate without one could not be revoked.
        copy = os.path.join(self._folder, _ISSUED, f"{certificate.serial_number:x}.pem")
        replace_file(copy, certificate.public_bytes(Encoding.PEM))
        folder = os.path.join(self._directory, name)
        os.makedirs(folder, exist_ok=True)
        self._copy_list(name)
        _write(folder, certificate, key, self._certificate)
        return folder


def _of_authority(key: ec.EllipticCurvePrivateKey) -> _Extensions:
    return [
        (x509.BasicConstraints(ca=True, path_length=0), True),
        (_usage(key_cert_sign=True, crl_sign=True), True),
        (x509.SubjectKeyIdentifier.from_public_key(key.public_key()), False),
    ]


def _name_in(certificate: x509.Certificate) -> str:
    """Return the name of the member or client for which :class:`CertificateAuthority` has issued a certificate."""
    return member_of(certificate) or str(certificate.subject.get_attributes_for_oid(NameOID.COMMON_NAME)[0].value)


def _hosts(certificate: x509.Certificate | None) -> list[str]:
    """Return the host names and addresses in a member's certificate."""
    if certificate is None:
        return []
    names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
    return [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]


def _of_member(name: str, hosts: Sequence[str]) -> _Extensions:
    names: list[x509.GeneralName] = [x509.UniformResourceIdentifier(MEMBER_URI + name)]
    for host in dict.fromkeys([*hosts, *_LOCAL_HOSTS]):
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
        .not_valid_before(now - _BACKDATE)
        .not_valid_after(now + lifetime)
    )
    for extension, critical in extensions:
        builder = builder.add_extension(extension, critical)
    return builder.sign(issuer_key, hashes.SHA256())


def _sign_list(
    authority: x509.Certificate, key: Any, entries: list[x509.RevokedCertificate]
) -> x509.CertificateRevocationList:
    """Return a revocation list that is up to date for as long as its CA is valid."""
    now = datetime.now(UTC)
    builder = (
        x509.CertificateRevocationListBuilder(revoked_certificates=entries)
        .issuer_name(authority.subject)
        .last_update(now - _BACKDATE)
        .next_update(max(now, authority.not_valid_after_utc))
        .add_extension(x509.AuthorityKeyIdentifier.from_issuer_public_key(key.public_key()), False)
        .add_extension(x509.CRLNumber(len(entries)), False)  # it only has to grow
    )
    return builder.sign(key, hashes.SHA256())


def _write(
    folder: str,
    certificate: x509.Certificate,
    key: ec.EllipticCurvePrivateKey,
    authority: x509.Certificate | None = None,
) -> None:
    """Write the files of a folder. The certificate goes last, because a running node reloads when it changes.

    An unchanged key file is not rewritten. The CA certificate is appended to the existing ones, which may still be
    needed.
    """
    path = os.path.join(folder, KEY)
    pem = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    if not os.path.exists(path):
        replace_file(path, pem, 0o600)
    elif load_pem_private_key(read_file("key", path), None).public_key() != key.public_key():
        before = os.stat(path)  # a node that uses the folder must be able to read the new key, too
        replace_file(path, pem, stat.S_IMODE(before.st_mode))
        with suppress(PermissionError):
            os.chown(path, before.st_uid, before.st_gid)
    if authority is not None:
        path = os.path.join(folder, AUTHORITY)
        added = authority.public_bytes(Encoding.PEM)
        known = read_file("authority", path) if os.path.exists(path) else b""
        if added not in known:
            replace_file(path, known + added)
    replace_file(os.path.join(folder, CERTIFICATE), certificate.public_bytes(Encoding.PEM))
