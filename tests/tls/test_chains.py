"""Tests for certificates from external CAs: which are usable, and when their chain expires."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import pytest
from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa, x25519
from cryptography.x509.oid import ExtendedKeyUsageOID
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.network.pki import Holder, in_days, issue, write
from zlayer_consensus.errors import ConfigError
from zlayer_consensus.tls import ClientTls, ListenerTls, PeerTls, _credentials

SERVER = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
CLIENT = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])


class ChainTestCase(SynchronousTestCase):
    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.root = issue("root", None, days=3650)
        self.good = issue("node-1", self.root)

    def write(self, *chain: Holder, authorities: Sequence[Holder] = ()) -> tuple[str, str, str]:
        return write(self.folder, chain, authorities or [self.root])

    def days_left(self, tls: ListenerTls) -> int:
        return round((tls.expires - in_days(0)).total_seconds() / 86400)


class ValidationTests(ChainTestCase):
    @pytest.mark.slow
    def test_certificates_that_would_fail_a_handshake_are_refused(self) -> None:
        """Such a certificate is an error at startup. On reload, the previous files stay in use."""
        unknown = x509.UnrecognizedExtension(x509.ObjectIdentifier("1.2.3.4"), b"\x05\x00")
        only_signs_lists = x509.KeyUsage(False, False, False, False, False, False, True, False, False)
        weak = rsa.generate_private_key(65537, 1024)
        weak_authority = issue("weak", self.root, key=weak)
        tls = PeerTls(*self.write(self.good))
        for reason, holder in (
            ("as a client (clientAuth), the certificate of", issue("node-1", self.root, [SERVER])),
            ("as a server (serverAuth), the certificate of", issue("node-1", self.root, [CLIENT])),
            ("key usage", issue("node-1", self.root, [only_signs_lists])),
            ("unhandled critical extension", issue("node-1", self.root, [unknown])),
            ("key too small", issue("node-1", self.root, key=weak)),
            ("key too small", issue("node-1", weak_authority)),
            ("refused by OpenSSL", issue("node-1", self.root, key=x25519.X25519PrivateKey.generate())),
        ):
            files = self.write(holder, authorities=[self.root, weak_authority])
            error = self.assertRaises(ConfigError, PeerTls, *files)
            self.assertEqual(error.field, "certificate")
            self.assertIn(reason, error.rule)
            tls.refresh()
            self.assertIn(reason, tls.refresh())
            self.assertEqual(self.days_left(tls), 365)
        self.write(issue("node-1", self.root, days=200))
        self.assertEqual((tls.refresh(), self.days_left(tls)), ("", 200))

    def test_rsa_and_ed25519_keys_are_accepted(self) -> None:
        for key in (rsa.generate_private_key(65537, 2048), ed25519.Ed25519PrivateKey.generate()):
            self.assertTrue(PeerTls(*self.write(issue("node-1", self.root, key=key))).valid)

    def test_client_listener_needs_only_a_server_certificate(self) -> None:
        """The certificate need not be issued by the clients' CA."""
        clients = [issue("clients", None)]
        for count in (2, 3):
            ListenerTls(*self.write(issue("node-1", self.root, [SERVER]), authorities=clients)[:count])
            files = self.write(issue("node-1", self.root, [CLIENT]), authorities=clients)[:count]
            self.assertIn("serverAuth", self.assertRaises(ConfigError, ListenerTls, *files).rule)

    def test_weak_client_key_is_refused(self) -> None:
        certificate, key, authority = self.write(issue("node-1", self.root, key=rsa.generate_private_key(65537, 1024)))
        self.assertIn("key too small", self.assertRaises(ConfigError, ClientTls, authority, certificate, key).rule)

    def test_unexpected_error_does_not_stop_reloading(self) -> None:
        tls = PeerTls(*self.write(self.good))
        self.write(issue("node-1", self.root, days=200))
        broken = self.patch(_credentials, "read_certificates", lambda *_: 1 / 0)
        tls.refresh()
        self.assertIn("ZeroDivisionError", tls.refresh())
        broken.restore()
        self.assertEqual((tls.refresh(), self.days_left(tls)), ("", 200))

    def test_problem_is_reported_even_if_the_bad_files_keep_changing(self) -> None:
        tls = PeerTls(*self.write(self.good))
        for _ in range(2):
            self.write(issue("node-1", self.root, [SERVER]))
            tls.refresh()
        self.assertIn("clientAuth", tls.problem)


class ExpiryTests(ChainTestCase):
    def setUp(self) -> None:
        super().setUp()
        self.signer = issue("signer", self.root, days=1)
        self.node = issue("node-1", self.signer)

    def test_reported_expiry_is_that_of_an_intermediate_in_the_ca_file_if_it_expires_first(self) -> None:
        for kind in (PeerTls, ListenerTls):
            tls = kind(*self.write(self.node, authorities=[self.root, self.signer]))
            self.assertEqual(self.days_left(tls), 1)
            self.assertIn('depends on the authority "CN=signer", which expires in 0 days', tls.warning)

    def test_reported_expiry_is_that_of_an_intermediate_in_the_certificate_file_if_it_expires_first(self) -> None:
        files = self.write(self.node, self.signer)
        self.assertEqual([self.days_left(PeerTls(*files)), self.days_left(ListenerTls(*files[:2]))], [1, 1])

    def test_reported_expiry_is_the_root_expiry_if_the_root_expires_first(self) -> None:
        old = issue("old", None, days=5)
        self.assertEqual(self.days_left(PeerTls(*self.write(issue("node-1", old), authorities=[self.root, old]))), 5)

    def test_reported_expiry_ignores_certificates_outside_the_chain(self) -> None:
        expired = issue("expired", self.root, days=-1)
        tls = PeerTls(*self.write(self.good, expired, authorities=[self.signer, expired, self.root]))
        self.assertEqual((self.days_left(tls), tls.warning), (365, ""))

    def test_reported_expiry_is_the_later_one_if_an_intermediate_was_renewed(self) -> None:
        """OpenSSL switches to the renewed intermediate when the old one expires."""
        renewed = issue("signer", self.root, key=self.signer.key, days=100)
        for authorities in ([self.signer, renewed], [renewed, self.signer]):
            for kind in (PeerTls, ListenerTls):
                self.assertEqual(self.days_left(kind(*self.write(self.node, authorities=authorities))), 100)

    def test_expired_intermediate_is_loaded_but_reported_as_invalid(self) -> None:
        """The node must still be able to start and report the problem."""
        expired = issue("signer", self.root, key=self.signer.key, days=-1)
        tls = PeerTls(*self.write(self.node, authorities=[self.root, expired]))
        self.assertEqual((self.days_left(tls), tls.valid), (-1, False))

    def test_reported_expiry_is_earliest_among_unexpired_client_cas(self) -> None:
        """Clients may have certificates from any of the trusted CAs, so the first CA to expire matters."""
        authorities = [self.root, self.signer, issue("expired", None, days=-1)]
        self.assertEqual(self.days_left(ListenerTls(*self.write(self.good, authorities=authorities))), 1)
