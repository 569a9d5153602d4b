"""For which hosts a certificate is valid."""

from __future__ import annotations

from datetime import UTC, datetime
from ipaddress import ip_address

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey

from zlayer_consensus.tls._context import is_valid_for

HOSTS = [x509.DNSName("Node.example"), x509.DNSName("*.shop.example"), x509.IPAddress(ip_address("fd00::1"))]


def certificate(names: list[x509.GeneralName]) -> x509.Certificate:
    key = Ed25519PrivateKey.generate()
    subject = x509.Name.from_rfc4514_string("CN=node.example")
    day = datetime(2030, 1, 1, tzinfo=UTC)
    builder = x509.CertificateBuilder(subject, subject, key.public_key(), 1, day, day)
    if names:
        builder = builder.add_extension(x509.SubjectAlternativeName(names), critical=False)
    return builder.sign(key, None)


@pytest.mark.parametrize(
    "other",
    [
        x509.UniformResourceIdentifier("urn:uuid:f81d4fae-7dec-11d0-a765-00a0c91e6bf6"),
        x509.UniformResourceIdentifier("https://other.example:8443/"),
        x509.DNSName("*.example"),
        x509.DNSName("10.0.0.1"),
    ],
    ids=str,
)
def test_name_that_is_for_no_host_does_not_affect_the_others(other: x509.GeneralName) -> None:
    found = certificate([other, *HOSTS])
    for host in ("node.example", "a.shop.example", "fd00:0::1"):
        assert is_valid_for(found, host), host
    for host in ("other.example", "shop.example", "a.b.shop.example", "10.0.0.1", "fd00::2"):
        assert not is_valid_for(found, host), host


def test_common_name_does_not_count() -> None:
    assert not is_valid_for(certificate([]), "node.example")


def test_name_may_have_an_underscore() -> None:
    assert is_valid_for(certificate([x509.DNSName("db_1")]), "db_1")
