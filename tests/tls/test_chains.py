"""Certificates of other authorities: OpenSSL judges whether they work, and by which path they expire."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

from cryptography import x509
from cryptography.hazmat.primitives.asymmetric import ed25519, rsa, x25519
from cryptography.x509.oid import ExtendedKeyUsageOID
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.pki import Holder, in_days, issue, write
from zlayer_consensus.errors import ConfigError
from zlayer_consensus.tls import ClientTls, ListenerTls, PeerTls, _credentials

SERVER = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.SERVER_AUTH])
CLIENT = x509.ExtendedKeyUsage([ExtendedKeyUsageOID.CLIENT_AUTH])


class Case(SynchronousTestCase):
    def setUp(self) -> None:
        self.folder = Path(self.mktemp())
        self.root = issue("root", None, days=3650)
        self.good = issue("node-1", self.root)

    def write(self, *chain: Holder, authorities: Sequence[Holder] = ()) -> tuple[str, str, str]:
        return write(self.folder, chain, authorities or [self.root])

    def days_left(self, tls: ListenerTls) -> int:
        return round((tls.expires - in_days(0)).total_seconds() / 86400)


class TrialTests(Case):
    def test_files_that_fail_in_a_handshake(self) -> None:
        """They are refused at the start. At a reload, those before stay in use, until there are good ones."""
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

    def test_other_kinds_of_keys(self) -> None:
        for key in (rsa.generate_private_key(65537, 2048), ed25519.Ed25519PrivateKey.generate()):
            self.assertTrue(PeerTls(*self.write(issue("node-1", self.root, key=key))).valid)

    def test_listener_for_clients_is_only_a_server(self) -> None:
        """Its certificate need not come from the clients' authority."""
        clients = [issue("clients", None)]
        for count in (2, 3):
            ListenerTls(*self.write(issue("node-1", self.root, [SERVER]), authorities=clients)[:count])
            files = self.write(issue("node-1", self.root, [CLIENT]), authorities=clients)[:count]
            self.assertIn("serverAuth", self.assertRaises(ConfigError, ListenerTls, *files).rule)

    def test_weak_key_of_a_client(self) -> None:
        certificate, key, authority = self.write(issue("node-1", self.root, key=rsa.generate_private_key(65537, 1024)))
        self.assertIn("key too small", self.assertRaises(ConfigError, ClientTls, authority, certificate, key).rule)

    def test_unforeseen_error_does_not_end_the_reloading(self) -> None:
        tls = PeerTls(*self.write(self.good))
        self.write(issue("node-1", self.root, days=200))
        broken = self.patch(_credentials, "read_certificates", lambda *_: 1 / 0)
        tls.refresh()
        self.assertIn("ZeroDivisionError", tls.refresh())
        broken.restore()
        self.assertEqual((tls.refresh(), self.days_left(tls)), ("", 200))

    def test_files_that_are_wrong_in_a_new_way_at_each_check(self) -> None:
        tls = PeerTls(*self.write(self.good))
        for _ in range(2):
            self.write(issue("node-1", self.root, [SERVER]))
            tls.refresh()
        self.assertIn("clientAuth", tls.problem)


class ExpiryTests(Case):
    def setUp(self) -> None:
        super().setUp()
        self.signer = issue("signer", self.root, days=1)
        self.node = issue("node-1", self.signer)

    def test_intermediate_among_the_authorities(self) -> None:
        for kind in (PeerTls, ListenerTls):
            tls = kind(*self.write(self.node, authorities=[self.root, self.signer]))
            self.assertEqual(self.days_left(tls), 1)
            self.assertIn('depends on the authority "CN=signer", which expires in 0 days', tls.warning)

    def test_intermediate_behind_the_certificate(self) -> None:
        files = self.write(self.node, self.signer)
        self.assertEqual([self.days_left(PeerTls(*files)), self.days_left(ListenerTls(*files[:2]))], [1, 1])

    def test_root_beside_one_that_lasts_longer(self) -> None:
        old = issue("old", None, days=5)
        self.assertEqual(self.days_left(PeerTls(*self.write(issue("node-1", old), authorities=[self.root, old]))), 5)

    def test_certificates_that_are_not_on_the_path(self) -> None:
        expired = issue("expired", self.root, days=-1)
        tls = PeerTls(*self.write(self.good, expired, authorities=[self.signer, expired, self.root]))
        self.assertEqual((self.days_left(tls), tls.warning), (365, ""))

    def test_renewed_intermediate(self) -> None:
        """OpenSSL changes to it when the one before expires."""
        renewed = issue("signer", self.root, key=self.signer.key, days=100)
        for authorities in ([self.signer, renewed], [renewed, self.signer]):
            for kind in (PeerTls, ListenerTls):
                self.assertEqual(self.days_left(kind(*self.write(self.node, authorities=authorities))), 100)

    def test_expired_intermediate(self) -> None:
        """The node starts, and says what is wrong."""
        expired = issue("signer", self.root, key=self.signer.key, days=-1)
        tls = PeerTls(*self.write(self.node, authorities=[self.root, expired]))
        self.assertEqual((self.days_left(tls), tls.valid), (-1, False))

    def test_authorities_of_clients(self) -> None:
        """Any of them may be in use, unless it has expired."""
        authorities = [self.root, self.signer, issue("expired", None, days=-1)]
        self.assertEqual(self.days_left(ListenerTls(*self.write(self.good, authorities=authorities))), 1)
