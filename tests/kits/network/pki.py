"""Certificates and revocation lists of kinds that ``CertificateAuthority`` does not make."""

from __future__ import annotations

from collections.abc import Iterable, Sequence
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

from cryptography import x509
from cryptography.hazmat.primitives import hashes
from cryptography.hazmat.primitives.asymmetric import ec
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat

from zlayer_consensus.tls._identity import MEMBER_URI


class Holder(NamedTuple):
    certificate: x509.Certificate
    key: Any


def in_days(days: float) -> datetime:
    return datetime.now(UTC) + timedelta(days=days)


def issue(
    name: str,
    issuer: Holder | None,
    extensions: Sequence[x509.ExtensionType] = (),
    *,
    days: float = 365,
    key: Any = None,
    serial: int | None = None,
) -> Holder:
    """Make a member's certificate if the name is ``node-…``, and a CA's otherwise. The extensions are critical."""
    key = key or ec.generate_private_key(ec.SECP256R1())
    subject = x509.Name.from_rfc4514_string(f"CN={name}")
    builder = x509.CertificateBuilder(
        issuer.certificate.subject if issuer else subject,
        subject,
        key.public_key(),
        serial or x509.random_serial_number(),
        in_days(-10).replace(tzinfo=None),
        in_days(days).replace(tzinfo=None),
    )
    names = [x509.UniformResourceIdentifier(MEMBER_URI + name), x509.DNSName("localhost")]
    own = x509.SubjectAlternativeName(names) if name.startswith("node-") else x509.BasicConstraints(True, None)
    for extension in (own, *extensions):
        builder = builder.add_extension(extension, critical=True)
    return Holder(builder.sign(issuer.key if issuer else key, hashes.SHA256()), key)


def revocation_list(
    issuer: Holder,
    revoked: Iterable[Holder] = (),
    extensions: Sequence[x509.ExtensionType] = (),
    encoding: Encoding = Encoding.PEM,
    *,
    age_days: float = 2,
) -> bytes:
    """Make a certificate revocation list that expired a day ago."""
    builder = x509.CertificateRevocationListBuilder().issuer_name(issuer.certificate.subject)
    builder = builder.last_update(in_days(-age_days)).next_update(in_days(-1))
    for each in revoked:
        entry = x509.RevokedCertificateBuilder().serial_number(each.certificate.serial_number)
        builder = builder.add_revoked_certificate(entry.revocation_date(in_days(-2)).build())
    for extension in extensions:
        builder = builder.add_extension(extension, critical=True)
    return builder.sign(issuer.key, hashes.SHA256()).public_bytes(encoding)


def write(folder: Path, chain: Sequence[Holder], authorities: Sequence[Holder]) -> tuple[str, str, str]:
    """Write the certificate chain, the key and the CA certificates, and return their paths."""
    folder.mkdir(parents=True, exist_ok=True)
    certificate, key, authority = (folder / f"{kind}.pem" for kind in ("certificate", "key", "authority"))
    for path, holders in ((certificate, chain), (authority, authorities)):
        path.write_bytes(b"".join(each.certificate.public_bytes(Encoding.PEM) for each in holders))
    key.touch(0o600)
    key.write_bytes(chain[0].key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()))
    return str(certificate), str(key), str(authority)
