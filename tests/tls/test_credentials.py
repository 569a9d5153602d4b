"""Tests for issuing, loading and reloading certificates. ``test_handshakes`` covers authentication."""

from __future__ import annotations

import os
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from twisted.logger import LogLevel, capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.network.pki import issue, write
from zlayer_consensus.errors import ConfigError
from zlayer_consensus.tls import CertificateAuthority, ListenerTls, PeerTls
from zlayer_consensus.tls._identity import member_of, speaks_for

DAY = 86400.0


class SpeaksForTests(SynchronousTestCase):
    """``speaks_for(certified, expected)`` says whether the name in a certificate is valid for the expected member."""

    def test_member_certificate_is_valid_only_for_its_own_name(self) -> None:
        self.assertTrue(speaks_for("node-2", "node-2"))
        self.assertFalse(speaks_for("node-2", "node-3"))

    def test_any_member_certificate_is_valid_if_the_expected_name_is_unknown(self) -> None:
        self.assertTrue(speaks_for("node-2", ""))

    def test_non_member_certificate_is_valid_for_no_member(self) -> None:
        self.assertFalse(speaks_for("", ""))
        self.assertFalse(speaks_for("", "node-2"))

    def test_certificate_is_valid_for_its_name_with_a_suffix_but_not_the_reverse(self) -> None:
        self.assertTrue(speaks_for("db1", "db1~2"))
        self.assertFalse(speaks_for("db1~2", "db1"))


class CertificateAuthorityTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = self.mktemp()

    def test_client_certificate_never_identifies_a_member(self) -> None:
        """A client cannot pose as a member by choosing a name that looks like a member URI."""
        CertificateAuthority(self.directory).issue({"node-1": ["10.0.0.1"]}, ["zconsensus://member/node-1", "alice"])
        names = []
        for name in ("node-1", "zconsensus://member/node-1", "alice"):
            with open(os.path.join(self.directory, name, "certificate.pem"), "rb") as file:
                names.append(member_of(x509.load_pem_x509_certificate(file.read())))
        self.assertEqual(names, ["node-1", "", ""])

    def test_keys_are_readable_only_by_their_owner(self) -> None:
        CertificateAuthority(self.directory).issue({"node-1": []})
        for name in ("node-1", "authority"):
            mode = os.stat(os.path.join(self.directory, name, "key.pem")).st_mode
            self.assertEqual(mode & 0o777, 0o600)

    def read(self, name: str) -> bytes:
        with open(os.path.join(self.directory, "node-1", name), "rb") as file:
            return file.read()

    def hosts(self) -> list[str]:
        certificate = x509.load_pem_x509_certificate(self.read("certificate.pem"))
        names = certificate.extensions.get_extension_for_class(x509.SubjectAlternativeName).value
        return [*names.get_values_for_type(x509.DNSName), *map(str, names.get_values_for_type(x509.IPAddress))]

    def test_renewal_changes_only_the_certificate(self) -> None:
        """Renewal keeps the key, the host names and any other files in the directory, such as a node's settings."""
        authority = CertificateAuthority(self.directory)
        authority.issue({"node-1": ["db1.example", "10.0.0.1"]})
        with open(os.path.join(self.directory, "node-1", "node.toml"), "w") as file:
            file.write("[node]")
        names = sorted(os.listdir(os.path.join(self.directory, "node-1")))
        before = [self.read(name) for name in names]
        hosts = self.hosts()
        self.assertIn("10.0.0.1", hosts)
        authority.issue({"node-1": []})
        self.assertEqual(sorted(os.listdir(os.path.join(self.directory, "node-1"))), names)
        changed = [name for name, data in zip(names, before, strict=True) if self.read(name) != data]
        self.assertEqual((changed, self.hosts()), (["certificate.pem"], hosts))
        authority.issue({"node-1": ["10.0.0.9"]})
        self.assertNotIn("10.0.0.1", self.hosts())
        os.unlink(os.path.join(self.directory, "node-1", "key.pem"))
        authority.issue({"node-1": []})
        PeerTls(
            *(os.path.join(self.directory, "node-1", f"{kind}.pem") for kind in ("certificate", "key", "authority"))
        )

    def test_renewal_by_a_new_ca_keeps_trusting_the_old_ca(self) -> None:
        """Other members may still have certificates from the old CA."""
        CertificateAuthority(self.directory).issue({"node-1": []})
        before = self.read("authority.pem")
        shutil.rmtree(os.path.join(self.directory, "authority"))
        CertificateAuthority(self.directory).issue({"node-1": []})
        self.assertTrue(self.read("authority.pem").startswith(before))
        self.assertEqual(self.read("authority.pem").count(b"BEGIN"), 2)

    def test_renewal_cannot_switch_between_member_and_client(self) -> None:
        authority = CertificateAuthority(self.directory)
        authority.issue({"node-1": []}, ["alice"])
        for member, clients in (("node-2", ["node-1"]), ("alice", [])):
            members: dict[str, list[str]] = {"new": [], member: []}
            self.assertIn("already", str(self.assertRaises(ConfigError, authority.issue, members, clients)))
            self.assertFalse(os.path.exists(os.path.join(self.directory, "new")), "all or nothing")

    def test_expired_ca_is_refused(self) -> None:
        """Nobody would accept the certificates that an expired CA issues."""
        CertificateAuthority(self.directory)
        expired = issue("expired", None, days=-1)
        write(Path(self.directory, "authority"), [expired], [expired])
        self.assertIn(
            "move this folder away", str(self.assertRaises(ConfigError, CertificateAuthority, self.directory))
        )

    def test_ca_without_its_key_is_refused(self) -> None:
        CertificateAuthority(self.directory)
        os.unlink(os.path.join(self.directory, "authority", "key.pem"))
        self.assertIn("cannot be used", str(self.assertRaises(ConfigError, CertificateAuthority, self.directory)))


class CertificateFileTests(SynchronousTestCase):
    """Loading and reloading the files of one node, with a fake clock."""

    def setUp(self) -> None:
        self.issued = self.mktemp()
        self.authority = CertificateAuthority(self.issued)
        self.authority.issue({"node-1": [], "node-2": []})
        self.installed = self.mktemp()
        os.mkdir(self.installed)
        self.install("node-1")
        self.install("node-1", "authority")
        self.time = datetime.now(UTC).timestamp()

    def install(self, name: str, *kinds: str) -> None:
        for kind in kinds or ("certificate", "key"):
            shutil.copy(os.path.join(self.issued, name, f"{kind}.pem"), self.installed)

    def path(self, name: str) -> str:
        return os.path.join(self.installed, name)

    def load(self) -> PeerTls:
        return PeerTls(*map(self.path, ("certificate.pem", "key.pem", "authority.pem")), now=lambda: self.time)

    def assert_refused(self, field: str, rule: str) -> None:
        error = self.assertRaises(ConfigError, self.load)
        self.assertEqual(error.field, field)
        self.assertIn(rule, error.rule)

    def refresh_and_log(self, tls: ListenerTls) -> list[tuple[LogLevel, str]]:
        """Check the files for changes, and return what was logged."""
        with capturedLogs() as logged:
            tls.refresh()
        return [(event["log_level"], event["log_format"].format(**event)) for event in logged]

    def renew(self, days: int) -> None:
        shutil.rmtree(os.path.join(self.issued, "node-1"))
        self.authority.issue({"node-1": []}, lifetime=timedelta(days=days))

    def test_world_readable_key_is_refused(self) -> None:
        """An error at startup is fixed with one chmod, but a warning would be overlooked (A-35)."""
        os.chmod(self.path("key.pem"), 0o644)
        self.assert_refused("key", "accessible to every user of this machine")
        os.chmod(self.path("key.pem"), 0o640)
        self.load()

    def test_unusable_key_or_certificate_is_refused_with_the_reason(self) -> None:
        self.install("node-2", "key")
        self.assert_refused("key", "does not belong to the certificate")
        with open(self.path("key.pem"), "w") as file:
            file.write("secret")
        self.assert_refused("key", "is not a private key")
        os.unlink(self.path("key.pem"))
        self.assert_refused("key", "No such file")
        self.install("authority")
        self.assert_refused("certificate", "is not a member's")
        with open(self.path("certificate.pem"), "w") as file:
            file.write("")
        self.assert_refused("certificate", "has no certificate")

    def test_names_returns_true_only_for_hosts_listed_in_the_certificate(self) -> None:
        """The result must agree with the host name check of Twisted's clients."""
        tls = self.load()
        for host, named in (("localhost", True), ("127.0.0.1", True), ("node-1", False), ("10.0.0.1", False)):
            self.assertEqual(tls.names(host), named, host)

    def test_certificate_from_an_untrusted_ca_is_refused(self) -> None:
        other = self.mktemp()
        CertificateAuthority(other)
        shutil.copy(os.path.join(other, "authority", "certificate.pem"), self.path("authority.pem"))
        self.assert_refused("certificate", "is not valid for the authorities")

    def test_changed_certificate_files_are_reloaded(self) -> None:
        tls = self.load()
        self.assertEqual(self.refresh_and_log(tls), [])
        self.renew(days=200)
        self.install("node-1")
        [(level, line)] = self.refresh_and_log(tls)
        self.assertEqual(level, LogLevel.info)
        self.assertIn("from now on", line)
        self.assertLess(tls.expires.timestamp(), self.time + 201 * DAY)

    def test_files_are_reloaded_when_the_target_of_a_symlink_changes(self) -> None:
        """Kubernetes updates a secret in this way, without changing the links to the files."""
        data = Path(self.installed, "..data")
        data.symlink_to(Path(self.issued, "node-1").absolute())
        for name in ("certificate.pem", "key.pem"):
            os.unlink(self.path(name))
            os.symlink(f"..data/{name}", self.path(name))
        tls = self.load()
        Path(self.issued, "node-1").rename(Path(self.issued, "before"))
        self.authority.issue({"node-1": []}, lifetime=timedelta(days=200))
        self.assertIn("from now on", self.refresh_and_log(tls)[0][1])

    def test_mismatched_certificate_and_key_are_not_reloaded(self) -> None:
        """The files are replaced one at a time, so a mismatch is reported only at the second check."""
        tls = self.load()
        self.renew(days=200)
        self.install("node-1", "certificate")
        self.assertEqual(tls.refresh(), "")
        self.assertIn("those before stay in use", tls.refresh())
        self.assertIn("does not belong", tls.problem)
        self.assertGreater(tls.expires.timestamp(), self.time + 300 * DAY)
        self.install("node-1", "key")
        self.assertIn("from now on", self.refresh_and_log(tls)[0][1])
        self.assertEqual(tls.problem, "")

    def test_certificate_is_not_reloaded_until_it_is_valid(self) -> None:
        tls = self.load()
        self.renew(days=1)
        self.install("node-1")
        self.time += 2 * DAY
        self.assertEqual(tls.refresh(), "")
        self.assertIn("expired on", tls.refresh())
        self.time -= 2 * DAY  # as if it had not been valid yet
        self.assertIn("from now on", self.refresh_and_log(tls)[0][1])

    def test_change_of_ca_is_logged(self) -> None:
        """Open connections keep working, so a mistake would otherwise go unnoticed until the next restart."""
        tls = self.load()
        self.authority = CertificateAuthority(other := self.mktemp())
        self.authority.issue({"node-1": []})
        self.issued = other
        self.install("node-1", "authority", "certificate", "key")
        self.assertIn("only with members that have them, too", self.refresh_and_log(tls)[1][1])

    def test_certificate_of_another_member_is_not_reloaded(self) -> None:
        tls = self.load()
        self.install("node-2")
        self.refresh_and_log(tls)
        self.assertIn("belongs to node-2, and this node is node-1", tls.refresh())

    def test_expiry_warning_starts_a_month_before_the_certificate_expires(self) -> None:
        tls = self.load()
        self.time += (3650 - 31) * DAY
        self.assertEqual(tls.warning, "")
        self.time += 2 * DAY
        self.assertIn("expires in 28 days", tls.warning)
        self.assertTrue(tls.valid)
        self.time += 31 * DAY
        self.assertIn("new connections fail", tls.warning)
        self.assertFalse(tls.valid)

    def test_certificate_that_is_not_yet_valid_gives_a_warning(self) -> None:
        self.time -= DAY
        tls = self.load()
        self.assertIn("is not valid before", tls.warning)
        self.assertFalse(tls.valid)

    def test_repr_does_not_contain_the_private_key(self) -> None:
        with open(self.path("key.pem")) as file:
            secret = file.read().splitlines()[1]
        tls = self.load()
        self.assertNotIn(secret, f"{tls!r} {tls.__dict__!r}")
