"""Files that change, are wrong, or end; who is let in is in ``test_handshakes``."""

from __future__ import annotations

import os
import shutil
from datetime import UTC, datetime, timedelta
from pathlib import Path

from cryptography import x509
from twisted.logger import LogLevel, capturedLogs
from twisted.trial.unittest import SynchronousTestCase

from tests.kits.pki import issue, write
from zlayer_consensus.errors import ConfigError
from zlayer_consensus.tls import CertificateAuthority, ListenerTls, PeerTls
from zlayer_consensus.tls._identity import member_of, speaks_for

DAY = 86400.0


class SpeakingTests(SynchronousTestCase):
    def test_member_speaks_for_itself_alone(self) -> None:
        self.assertTrue(speaks_for("node-2", "node-2"))
        self.assertFalse(speaks_for("node-2", "node-3"))

    def test_any_member_speaks_for_an_unknown_one(self) -> None:
        self.assertTrue(speaks_for("node-2", ""))

    def test_nobody_speaks_for_no_member(self) -> None:
        self.assertFalse(speaks_for("", ""))
        self.assertFalse(speaks_for("", "node-2"))

    def test_member_whose_name_has_passed_to_its_successor(self) -> None:
        self.assertTrue(speaks_for("db1", "db1~2"))
        self.assertFalse(speaks_for("db1~2", "db1"))


class AuthorityTests(SynchronousTestCase):
    def setUp(self) -> None:
        self.directory = self.mktemp()

    def test_client_is_no_member(self) -> None:
        """Even a client that is called like a member."""
        CertificateAuthority(self.directory).issue({"node-1": ["10.0.0.1"]}, ["zconsensus://member/node-1", "alice"])
        names = []
        for name in ("node-1", "zconsensus://member/node-1", "alice"):
            with open(os.path.join(self.directory, name, "certificate.pem"), "rb") as file:
                names.append(member_of(x509.load_pem_x509_certificate(file.read())))
        self.assertEqual(names, ["node-1", "", ""])

    def test_keys_are_for_their_owner(self) -> None:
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

    def test_renewal(self) -> None:
        """Only the certificate changes. The folder may have other files, such as those of a node that runs."""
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

    def test_renewal_by_another_authority(self) -> None:
        """The others may still have certificates of the one before."""
        CertificateAuthority(self.directory).issue({"node-1": []})
        before = self.read("authority.pem")
        shutil.rmtree(os.path.join(self.directory, "authority"))
        CertificateAuthority(self.directory).issue({"node-1": []})
        self.assertTrue(self.read("authority.pem").startswith(before))
        self.assertEqual(self.read("authority.pem").count(b"BEGIN"), 2)

    def test_renewal_for_somebody_else(self) -> None:
        authority = CertificateAuthority(self.directory)
        authority.issue({"node-1": []}, ["alice"])
        for member, clients in (("node-2", ["node-1"]), ("alice", [])):
            members: dict[str, list[str]] = {"new": [], member: []}
            self.assertIn("already", str(self.assertRaises(ConfigError, authority.issue, members, clients)))
            self.assertFalse(os.path.exists(os.path.join(self.directory, "new")), "all or nothing")

    def test_expired_authority(self) -> None:
        """Nobody would accept what it issues."""
        CertificateAuthority(self.directory)
        expired = issue("expired", None, days=-1)
        write(Path(self.directory, "authority"), [expired], [expired])
        self.assertIn(
            "move this folder away", str(self.assertRaises(ConfigError, CertificateAuthority, self.directory))
        )

    def test_authority_without_its_key(self) -> None:
        CertificateAuthority(self.directory)
        os.unlink(os.path.join(self.directory, "authority", "key.pem"))
        self.assertIn("cannot be used", str(self.assertRaises(ConfigError, CertificateAuthority, self.directory)))


class FilesTests(SynchronousTestCase):
    """One node's files, with a clock of the test's own."""

    def setUp(self) -> None:
        self.issued = self.mktemp()
        self.authority = CertificateAuthority(self.issued)
        self.authority.issue({"node-1": [], "node-2": []})
        self.place = self.mktemp()
        os.mkdir(self.place)
        self.take("node-1")
        self.take("node-1", "authority")
        self.time = datetime.now(UTC).timestamp()

    def take(self, name: str, *kinds: str) -> None:
        for kind in kinds or ("certificate", "key"):
            shutil.copy(os.path.join(self.issued, name, f"{kind}.pem"), self.place)

    def path(self, name: str) -> str:
        return os.path.join(self.place, name)

    def load(self) -> PeerTls:
        return PeerTls(*map(self.path, ("certificate.pem", "key.pem", "authority.pem")), now=lambda: self.time)

    def refused(self, field: str, rule: str) -> None:
        error = self.assertRaises(ConfigError, self.load)
        self.assertEqual(error.field, field)
        self.assertIn(rule, error.rule)

    def lines(self, tls: ListenerTls) -> list[tuple[LogLevel, str]]:
        """Looks at the files, and returns what is logged."""
        with capturedLogs() as logged:
            tls.refresh()
        return [(event["log_level"], event["log_format"].format(**event)) for event in logged]

    def renew(self, days: int) -> None:
        shutil.rmtree(os.path.join(self.issued, "node-1"))
        self.authority.issue({"node-1": []}, lifetime=timedelta(days=days))

    def test_key_that_every_user_can_read(self) -> None:
        """A-35: one chmod mends it at the start; a warning would be overlooked for years."""
        os.chmod(self.path("key.pem"), 0o644)
        self.refused("key", "accessible to every user of this machine")
        os.chmod(self.path("key.pem"), 0o640)
        self.load()

    def test_files_that_cannot_be_used(self) -> None:
        self.take("node-2", "key")
        self.refused("key", "does not belong to the certificate")
        with open(self.path("key.pem"), "w") as file:
            file.write("secret")
        self.refused("key", "is not a private key")
        os.unlink(self.path("key.pem"))
        self.refused("key", "No such file")
        self.take("authority")
        self.refused("certificate", "is not a member's")
        with open(self.path("certificate.pem"), "w") as file:
            file.write("")
        self.refused("certificate", "has no certificate")

    def test_hosts_in_a_certificate(self) -> None:
        """As Twisted's clients see them."""
        tls = self.load()
        for host, named in (("localhost", True), ("127.0.0.1", True), ("node-1", False), ("10.0.0.1", False)):
            self.assertEqual(tls.names(host), named, host)

    def test_certificate_of_another_authority(self) -> None:
        other = self.mktemp()
        CertificateAuthority(other)
        shutil.copy(os.path.join(other, "authority", "certificate.pem"), self.path("authority.pem"))
        self.refused("certificate", "is not valid for the authorities")

    def test_new_files_are_taken_up(self) -> None:
        tls = self.load()
        self.assertEqual(self.lines(tls), [])
        self.renew(days=200)
        self.take("node-1")
        [(level, line)] = self.lines(tls)
        self.assertEqual(level, LogLevel.info)
        self.assertIn("from now on", line)
        self.assertLess(tls.expires.timestamp(), self.time + 201 * DAY)

    def test_directory_behind_links_is_exchanged(self) -> None:
        """As Kubernetes does it with a secret: the links themselves never change."""
        data = Path(self.place, "..data")
        data.symlink_to(Path(self.issued, "node-1").absolute())
        for name in ("certificate.pem", "key.pem"):
            os.unlink(self.path(name))
            os.symlink(f"..data/{name}", self.path(name))
        tls = self.load()
        Path(self.issued, "node-1").rename(Path(self.issued, "before"))
        self.authority.issue({"node-1": []}, lifetime=timedelta(days=200))
        self.assertIn("from now on", self.lines(tls)[0][1])

    def test_pair_that_does_not_match_is_not_taken_up(self) -> None:
        """Files are replaced one after the other, so the first look does not complain."""
        tls = self.load()
        self.renew(days=200)
        self.take("node-1", "certificate")
        self.assertEqual(tls.refresh(), "")
        self.assertIn("those before stay in use", tls.refresh())
        self.assertIn("does not belong", tls.problem)
        self.assertGreater(tls.expires.timestamp(), self.time + 300 * DAY)
        self.take("node-1", "key")
        self.assertIn("from now on", self.lines(tls)[0][1])
        self.assertEqual(tls.problem, "")

    def test_certificate_that_is_not_valid_now_is_not_taken_up(self) -> None:
        tls = self.load()
        self.renew(days=1)
        self.take("node-1")
        self.time += 2 * DAY
        self.assertEqual(tls.refresh(), "")
        self.assertIn("expired on", tls.refresh())
        self.time -= 2 * DAY  # as if it had not been valid yet
        self.assertIn("from now on", self.lines(tls)[0][1])

    def test_other_authority_is_announced(self) -> None:
        """Open connections go on, so that nobody would notice before the next restart."""
        tls = self.load()
        self.authority = CertificateAuthority(other := self.mktemp())
        self.authority.issue({"node-1": []})
        self.issued = other
        self.take("node-1", "authority", "certificate", "key")
        self.assertIn("only with members that have them, too", self.lines(tls)[1][1])

    def test_certificate_of_another_member_is_not_taken_up(self) -> None:
        tls = self.load()
        self.take("node-2")
        self.lines(tls)
        self.assertIn("belongs to node-2, and this node is node-1", tls.refresh())

    def test_warning_begins_a_month_before_the_expiry(self) -> None:
        tls = self.load()
        self.time += 334 * DAY
        self.assertEqual(tls.warning, "")
        self.time += 2 * DAY
        self.assertIn("expires in 28 days", tls.warning)
        self.assertTrue(tls.valid)
        self.time += 31 * DAY
        self.assertIn("new connections fail", tls.warning)
        self.assertFalse(tls.valid)

    def test_clock_before_the_certificate(self) -> None:
        self.time -= DAY
        tls = self.load()
        self.assertIn("is not valid before", tls.warning)
        self.assertFalse(tls.valid)

    def test_no_secret_is_shown(self) -> None:
        with open(self.path("key.pem")) as file:
            secret = file.read().splitlines()[1]
        tls = self.load()
        self.assertNotIn(secret, f"{tls!r} {tls.__dict__!r}")
